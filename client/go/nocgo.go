//go:build !cgo

package flexlog

// Go silently leaves out the files that import "C". This type error makes the compiler print the reason.
var _ int = "flexlog needs cgo: install a C compiler, and set CGO_ENABLED=1"
