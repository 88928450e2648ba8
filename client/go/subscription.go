package flexlog

// #include "bridge.h"
import "C"

import (
	"context"
	"runtime"
	"sync/atomic"
)

// A Subscription delivers a stream's records in order. It survives lost connections, and buffers a bounded number of
// bytes.
type Subscription struct {
	color    *color
	call     *call
	position atomic.Uint64
}

// Subscribe delivers the stream's records from this number on; 0 starts at the first record. It does not wait for the
// cluster, so most errors come from Next.
func (s Stream) Subscribe(from SeqNum) (*Subscription, error) {
	tag, size := s.selector()
	call, err := s.color.start(context.Background(), s.color.reading, reads, func(log *C.flexlog_log) *C.flexlog_call {
		return C.subscribe(log, tag, size, C.uint64_t(from))
	})
	if err != nil {
		return nil, err
	}
	subscription := &Subscription{color: s.color, call: call}
	subscription.position.Store(uint64(from))
	runtime.SetFinalizer(subscription, (*Subscription).Close)
	return subscription, nil
}

// Next waits for the next record. [ErrTrimmed] reports records that were trimmed before their delivery: the position
// stays before them, and only another call skips them. The subscription also continues after the end of the context.
// Any other error ends it.
func (s *Subscription) Next(ctx context.Context) (Record, error) {
	for {
		// Otherwise a busy stream would outlast its context.
		if err := ctx.Err(); err != nil {
			return Record{}, interrupted(s.color.reading, err, reads)
		}
		event, err := s.call.next(ctx)
		runtime.KeepAlive(s)
		if err != nil {
			return Record{}, err
		}
		if event.status == C.FLEXLOG_PROGRESS {
			s.advance(event.record.Number)
			continue
		}
		if event.status == C.FLEXLOG_OK {
			s.advance(event.record.Number + 1)
		}
		return s.color.recordOf(event, nil)
	}
}

func (s *Subscription) advance(position SeqNum) {
	for old := s.position.Load(); old < uint64(position); old = s.position.Load() {
		s.position.CompareAndSwap(old, uint64(position))
	}
}

// Position returns the number at which a new subscription would continue this one.
func (s *Subscription) Position() SeqNum {
	return SeqNum(s.position.Load())
}

// Close ends the subscription, and makes a waiting Next return [ErrClosed]. It always returns nil.
func (s *Subscription) Close() error {
	s.call.free()
	return nil
}
