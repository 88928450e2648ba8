package flexlog

// #include "bridge.h"
import "C"

import (
	"context"
	"runtime"
	"unsafe"
)

// A Log is a client's handle to a color. As a [Stream] it has all of the color's records.
type Log struct {
	Stream
}

// A Stream is the records of a color, or those that have one tag.
type Stream struct {
	color  *color
	tag    string
	hasTag bool
}

func (c *color) start(
	ctx context.Context, what string, effect effect, request func(*C.flexlog_log) *C.flexlog_call,
) (*call, error) {
	// The finalizer must not free the handle before the request has started.
	defer runtime.KeepAlive(c)
	return c.client.start(ctx, what, effect, func() *C.flexlog_call { return request(c.handle) })
}

func (c *color) do(
	ctx context.Context, what string, effect effect, request func(*C.flexlog_log) *C.flexlog_call,
) (result, error) {
	call, err := c.start(ctx, what, effect, request)
	if err != nil {
		return result{}, err
	}
	return call.finish(ctx)
}

func (c *color) read(ctx context.Context, request func(*C.flexlog_log) *C.flexlog_call) (Record, error) {
	return c.recordOf(c.do(ctx, c.reading, reads, request))
}

// bytesData is nil only for a nil slice.
func bytesData(data []byte) *C.char {
	return (*C.char)(unsafe.Pointer(unsafe.SliceData(data)))
}

// tagData is never nil, which would select the whole color.
func tagData(tag string) *C.char {
	if tag == "" {
		tag = "\x00"
	}
	return (*C.char)(unsafe.Pointer(unsafe.StringData(tag)))
}

func (s Stream) selector() (*C.char, C.size_t) {
	if !s.hasTag {
		return nil, 0
	}
	return tagData(s.tag), C.size_t(len(s.tag))
}

// Name returns the color's name.
func (l *Log) Name() string { return l.color.name }

// Uncommitted returns a log of the same color that also reads the records of open Kafka transactions. An abort may turn
// them into holes. For any other log's reads, subscriptions and tail, the color ends before the oldest open one.
func (l *Log) Uncommitted() *Log {
	return l.derive(func(log *C.flexlog_log) *C.flexlog_log { return C.flexlog_log_uncommitted(log) })
}

// Committed returns a log of the same color that reads only committed records, as logs do by default.
func (l *Log) Committed() *Log {
	return l.derive(func(log *C.flexlog_log) *C.flexlog_log { return C.flexlog_log_committed(log) })
}

func (l *Log) derive(newHandle func(*C.flexlog_log) *C.flexlog_log) *Log {
	// The finalizer must not free the handle before it is copied.
	defer runtime.KeepAlive(l.color)
	client := l.color.client
	if client.hold(context.Background(), l.color.reading) != nil {
		// The client is closed, so every request fails.
		return l
	}
	handle := newHandle(l.color.handle)
	client.mutex.RUnlock()
	return &Log{Stream{color: client.adopt(l.color.name, handle)}}
}

// Tag returns the sub-stream of the records that have this tag.
func (l *Log) Tag(tag string) Stream {
	return Stream{color: l.color, tag: tag, hasTag: true}
}

// Read returns the record with this number, or [ErrNotFound], [ErrHole] or [ErrTrimmed].
func (l *Log) Read(ctx context.Context, number SeqNum) (Record, error) {
	return l.color.read(ctx, func(log *C.flexlog_log) *C.flexlog_call {
		return C.flexlog_read(log, C.uint64_t(number))
	})
}

// ReadNext returns the first record at or after from, or [ErrNotFound] or [ErrTrimmed].
func (s Stream) ReadNext(ctx context.Context, from SeqNum) (Record, error) {
	tag, size := s.selector()
	return s.color.read(ctx, func(log *C.flexlog_log) *C.flexlog_call {
		return C.read_next(log, tag, size, C.uint64_t(from))
	})
}

// ReadPrev returns the last record at or before upto, or [ErrNotFound] or [ErrTrimmed]. With [MaxSeqNum] it is the last
// of all.
func (s Stream) ReadPrev(ctx context.Context, upto SeqNum) (Record, error) {
	tag, size := s.selector()
	return s.color.read(ctx, func(log *C.flexlog_log) *C.flexlog_call {
		return C.read_prev(log, tag, size, C.uint64_t(upto))
	})
}

// Tail returns the next number to be assigned.
func (l *Log) Tail(ctx context.Context) (SeqNum, error) {
	tail, err := l.color.read(ctx, func(log *C.flexlog_log) *C.flexlog_call { return C.flexlog_tail(log) })
	return tail.Number, err
}

// Trim removes all records up to and including upto, which must be below the tail. It returns the trim point, which is
// higher if an earlier trim went further.
func (l *Log) Trim(ctx context.Context, upto SeqNum) (SeqNum, error) {
	trimmed, err := l.color.do(ctx, l.color.changing, writes, func(log *C.flexlog_log) *C.flexlog_call {
		return C.flexlog_trim(log, C.uint64_t(upto))
	})
	return trimmed.record.Number, err
}

// TrimTag trims one tag up to and including upto. A record is removed once all its tags are trimmed.
func (l *Log) TrimTag(ctx context.Context, tag string, upto SeqNum) error {
	return l.trimTag(ctx, tag, upto, false)
}

// ForgetTag is like [Log.TrimTag], and also forgets the tag's last number, unless the tag has a later record.
func (l *Log) ForgetTag(ctx context.Context, tag string, upto SeqNum) error {
	return l.trimTag(ctx, tag, upto, true)
}

func (l *Log) trimTag(ctx context.Context, tag string, upto SeqNum, forget C.bool) error {
	_, err := l.color.do(ctx, l.color.changing, writes, func(log *C.flexlog_log) *C.flexlog_call {
		return C.trim_tag(log, tagData(tag), C.size_t(len(tag)), C.uint64_t(upto), forget)
	})
	return err
}

// Aux returns a record's auxiliary value, or [ErrNotFound].
func (l *Log) Aux(ctx context.Context, number SeqNum) ([]byte, error) {
	found, err := l.color.do(ctx, l.color.reading, reads, func(log *C.flexlog_log) *C.flexlog_call {
		return C.flexlog_aux(log, C.uint64_t(number))
	})
	if found.status == C.FLEXLOG_NOT_FOUND {
		return nil, newError(ErrNotFound, "%v of color '%s' has no auxiliary value: compute it", number, l.color.name)
	}
	return found.record.Data, err
}

// SetAux sets a record's auxiliary value. One node caches it in memory, and may evict it.
func (l *Log) SetAux(ctx context.Context, number SeqNum, value []byte) error {
	_, err := l.color.do(ctx, l.color.changing, writes, func(log *C.flexlog_log) *C.flexlog_call {
		return C.set_aux(log, C.uint64_t(number), bytesData(value), C.size_t(len(value)))
	})
	return err
}
