module worker

go 1.21

require flexlog v0.0.0

replace flexlog => ../../../client/go
