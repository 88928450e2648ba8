package flexlog

// #include "bridge.h"
import "C"

import (
	"context"
	"runtime"
	"sync"
)

// idleCalls has calls without a handle. Their finalizer frees the handle of an append for which nobody waits. They are
// reused because setting a finalizer is slow.
var idleCalls = sync.Pool{New: func() any {
	idle := newCall(nil, "", writes)
	runtime.SetFinalizer(idle, (*call).free)
	return idle
}}

// Submit is like [Log.AppendBatch] with at most one condition, but waits only under backpressure. A color on one shard
// stores the batches in the order in which Submit returned. After an error, this batch was not sent.
func (l *Log) Submit(ctx context.Context, records []Record, conditions ...Condition) (*Pending, error) {
	submission, err := l.color.submit(ctx, records, conditions)
	if err != nil {
		return nil, err
	}
	call := idleCalls.Get().(*call)
	call.handle, call.what = submission.call, l.color.appending
	if submission.is_submitted {
		return &Pending{call: call}, nil
	}
	call.effect = reads
	if _, err := call.next(ctx); err != nil {
		call.free()
		return nil, err
	}
	call.effect = writes
	return &Pending{call: call, hasWaited: true}, nil
}

func (c *color) submit(ctx context.Context, records []Record, conditions []Condition) (C.submission, error) {
	if err := c.client.hold(ctx, c.appending); err != nil {
		return C.submission{}, err
	}
	// The color's finalizer waits for this lock too.
	defer c.client.mutex.RUnlock()
	if len(records) == 1 && len(records[0].Tags)+len(records[0].Headers)+len(conditions) == 0 && records[0].Time.IsZero() {
		data := records[0].Data
		return C.submit_data(c.handle, bytesData(data), C.size_t(len(data))), nil
	}
	return C.submit_and_free(c.handle, newBatch(records, conditions)), nil
}

// Pending is an append in flight. Wait for each: until a failure is seen, later appends to its color may fail too.
type Pending struct {
	// mutex guards the fields below. It is never held while a goroutine waits for the append.
	mutex sync.Mutex
	// call is nil once the outcome is stored.
	call *call
	// hasWaited means that the call cannot be reused, as goroutines or the library may refer to it.
	hasWaited bool
	number    SeqNum
	err       error
}

// Wait returns the append's first number. If the context ends first, the append continues, and Wait may be called
// again.
func (p *Pending) Wait(ctx context.Context) (SeqNum, error) {
	call := p.unfinished()
	if call == nil {
		return p.number, p.err
	}
	appended, err := call.next(ctx)
	if appended.status == C.FLEXLOG_PENDING {
		return 0, err
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.call != nil {
		p.call, p.number, p.err = nil, appended.record.Number, err
		call.free()
	}
	return p.number, p.err
}

// unfinished returns the call to wait for, or nil if the outcome is stored. In a pipeline most appends have succeeded
// by now.
func (p *Pending) unfinished() *call {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.call == nil || p.hasWaited {
		return p.call
	}
	if p.number = SeqNum(C.take_number(p.call.handle)); p.number == 0 {
		p.hasWaited = true
		return p.call
	}
	p.call.handle = nil
	idleCalls.Put(p.call)
	p.call = nil
	return nil
}
