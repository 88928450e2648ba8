module flexlog

go 1.21
