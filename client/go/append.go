package flexlog

// #include "bridge.h"
import "C"

import (
	"context"
	"runtime"
	"unsafe"
)

// newBatch copies the records into the C library. The caller frees the batch.
func newBatch(records []Record, conditions []Condition) *C.flexlog_batch {
	batch := C.flexlog_batch_new()
	for _, record := range records {
		C.batch_add(batch, bytesData(record.Data), C.size_t(len(record.Data)))
		for _, tag := range record.Tags {
			C.batch_tag(batch, tagData(tag), C.size_t(len(tag)))
		}
		for _, header := range record.Headers {
			name := (*C.char)(unsafe.Pointer(unsafe.StringData(header.Name)))
			value := bytesData(header.Value)
			C.batch_header(batch, name, C.size_t(len(header.Name)), value, C.size_t(len(header.Value)))
		}
		if !record.Time.IsZero() {
			C.flexlog_batch_time(batch, C.uint64_t(max(record.Time.UnixNano(), 0)))
		}
	}
	for _, condition := range conditions {
		number := C.uint64_t(condition.number)
		if condition.hasTag {
			C.batch_if_last(batch, tagData(condition.tag), C.size_t(len(condition.tag)), number)
		} else {
			C.flexlog_batch_if_tail(batch, number)
		}
	}
	return batch
}

// Append appends one record, and returns its number once it is on all replicas.
func (l *Log) Append(ctx context.Context, data []byte, tags ...string) (SeqNum, error) {
	return l.AppendBatch(ctx, []Record{{Data: data, Tags: tags}})
}

// AppendBatch appends all records with consecutive numbers if all conditions hold, and otherwise none. It returns the
// first number.
func (l *Log) AppendBatch(ctx context.Context, records []Record, conditions ...Condition) (SeqNum, error) {
	batch := newBatch(records, conditions)
	defer C.flexlog_batch_free(batch)
	appended, err := l.color.do(ctx, l.color.appending, writes, func(log *C.flexlog_log) *C.flexlog_call {
		return C.flexlog_append_batch(log, batch)
	})
	return appended.record.Number, err
}

// A Part is what an atomic append adds to one color.
type Part struct {
	Log     *Log
	Records []Record
}

// AppendAtomic appends all parts or none, and returns the first number of each. Each color must be on one shard.
func (c *Client) AppendAtomic(ctx context.Context, parts ...Part) ([]SeqNum, error) {
	logs := make([]*C.flexlog_log, len(parts))
	batches := make([]*C.flexlog_batch, len(parts))
	for i, part := range parts {
		if part.Log == nil || part.Log.color.client != c {
			return nil, newError(ErrInvalid, "part %d of the atomic append has no log of this client: use its Color", i)
		}
		logs[i] = part.Log.color.handle
		batches[i] = newBatch(part.Records, nil)
		defer C.flexlog_batch_free(batches[i])
	}
	call, err := c.start(ctx, "append to several colors", writes, func() *C.flexlog_call {
		count := C.size_t(len(parts))
		return C.flexlog_append_atomic(c.handle, unsafe.SliceData(logs), unsafe.SliceData(batches), count)
	})
	runtime.KeepAlive(parts)
	if err != nil {
		return nil, err
	}
	call.parts = len(parts)
	appended, err := call.finish(ctx)
	return appended.numbers, err
}
