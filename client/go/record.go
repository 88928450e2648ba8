//go:build cgo

package flexlog

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// A SeqNum is a record's number: an epoch in the upper 32 bits, and a counter in the lower. Numbers compare as
// integers, and no record has the number 0.
type SeqNum uint64

// MaxSeqNum is above the number of every record.
const MaxSeqNum SeqNum = math.MaxUint64

// String returns the form EPOCH.COUNTER.
func (n SeqNum) String() string {
	return fmt.Sprintf("%d.%d", uint32(n>>32), uint32(n))
}

// ParseSeqNum parses the form EPOCH.COUNTER.
func ParseSeqNum(text string) (SeqNum, error) {
	before, after, _ := strings.Cut(text, ".")
	epoch, epochErr := strconv.ParseUint(before, 10, 32)
	counter, counterErr := strconv.ParseUint(after, 10, 32)
	if epochErr != nil || counterErr != nil {
		return 0, newError(ErrInvalid, "invalid number %q: expected EPOCH.COUNTER, such as 3.17", text)
	}
	return SeqNum(epoch<<32 | counter), nil
}

// A Record is a payload, its headers, and the tags under which it can be found.
type Record struct {
	Data []byte
	// Tags may hold any bytes. A record has up to 64.
	Tags []string
	// Number is set by reads, and ignored by appends.
	Number SeqNum
	// Time is the record's time, from 1970 to 2262. An append keeps it, and gives a record without one its own.
	Time time.Time
	// Headers keep their order, and count towards the record's size.
	Headers []Header
}

// A Header is a name and a value beside a record's payload.
type Header struct {
	// Name is UTF-8, and may repeat.
	Name string
	// Value is nil for null, which differs from an empty value.
	Value []byte
}

// Header returns the value of the last header with this name, or nil if there is none.
func (r Record) Header(name string) []byte {
	for i := len(r.Headers) - 1; i >= 0; i-- {
		if r.Headers[i].Name == name {
			return r.Headers[i].Value
		}
	}
	return nil
}

// A Condition must hold when an append is numbered. Otherwise the append fails with [ErrConditionFailed].
type Condition struct {
	tag    string
	hasTag bool
	number SeqNum
}

// IfLast is the condition that the tag's last number is last, or with 0 that the tag never had a record.
func IfLast(tag string, last SeqNum) Condition {
	return Condition{tag: tag, hasTag: true, number: last}
}

// IfTail is the condition that nothing was appended since [Log.Tail] returned tail.
func IfTail(tail SeqNum) Condition {
	return Condition{number: tail}
}
