package flexlog

// #include <flexlog.h>
//
// extern void flexlogWake(uintptr_t waker);
//
// // Go must not hold a cgo.Handle as a pointer, so the casts are made here.
// static inline void wake(void *waker) { flexlogWake((uintptr_t)waker); }
// static inline const flexlog_result *poll_and_wake(flexlog_call *call, uintptr_t waker) {
//     return flexlog_poll(call, wake, (void *)waker);
// }
import "C"

import (
	"context"
	"runtime/cgo"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"
)

// An effect says whether an abandoned request may still change something.
type effect bool

const (
	reads  effect = false
	writes effect = true
)

// writesAwaited counts the goroutines that wait for a write.
var writesAwaited atomic.Int32

// A call is a request in the C library. Its goroutine polls it, and sleeps on a channel that the library signals.
type call struct {
	what   string
	effect effect
	woken  signal
	// mutex guards the fields below.
	mutex sync.Mutex
	// handle is nil once the call is freed.
	handle *C.flexlog_call
	// waker refers to woken. It is 0 until the call first has to wait.
	waker cgo.Handle
	// parts is the length of the result's numbers.
	parts int
}

// A result is a copy of a flexlog_result.
type result struct {
	status C.flexlog_status
	// record has the number and the data of any result.
	record  Record
	numbers []SeqNum
	labels  Labels
	client  *C.flexlog_client
	log     *C.flexlog_log
}

// A signal holds at most one wake.
type signal chan struct{}

func (s signal) send() {
	select {
	case s <- struct{}{}:
	default:
	}
}

//export flexlogWake
func flexlogWake(waker C.uintptr_t) {
	cgo.Handle(waker).Value().(signal).send()
}

func newCall(handle *C.flexlog_call, what string, effect effect) *call {
	return &call{what: what, effect: effect, woken: make(signal, 1), handle: handle}
}

// finish waits for the next result, and frees the call.
func (c *call) finish(ctx context.Context) (result, error) {
	defer c.free()
	return c.next(ctx)
}

// next waits for the next result. A result that is ready takes precedence over the end of the context, after
// which the status is still pending.
func (c *call) next(ctx context.Context) (result, error) {
	var blockMillis C.int64_t
	if c.effect == writes {
		// A callback into Go takes as long as half an append. But a blocked goroutine holds a thread, so only a
		// lone write blocks, and briefly.
		if writesAwaited.Add(1) == 1 && ctx.Err() == nil {
			blockMillis = 1
		}
		defer writesAwaited.Add(-1)
	}
	for {
		polled, err := c.poll(blockMillis)
		if polled.status != C.FLEXLOG_PENDING {
			// Another goroutine may wait for this call too.
			c.woken.send()
			return polled, err
		}
		select {
		case <-c.woken:
		case <-ctx.Done():
			return polled, interrupted(c.what, ctx.Err(), c.effect)
		}
	}
}

// poll blocks for up to blockMillis if the call has not had to wait yet.
func (c *call) poll(blockMillis C.int64_t) (result, error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.handle == nil {
		return result{}, newError(ErrClosed, "cannot %s, as the subscription is closed: subscribe again", c.what)
	}
	if c.waker == 0 {
		if polled := C.flexlog_wait(c.handle, blockMillis); polled.status != C.FLEXLOG_PENDING {
			return c.decode(polled)
		}
		c.waker = cgo.NewHandle(c.woken)
	}
	return c.decode(C.poll_and_wake(c.handle, C.uintptr_t(c.waker)))
}

func (c *call) decode(polled *C.flexlog_result) (result, error) {
	if polled.status < 0 {
		return result{labels: labelsOf(polled)}, &Error{
			Kind:           kindOf(polled.status),
			Message:        C.GoString(polled.message),
			Retryable:      bool(polled.retryable),
			OutcomeUnknown: bool(polled.outcome_unknown),
			Number:         SeqNum(polled.number),
		}
	}
	decoded := result{status: polled.status, client: polled.client, log: polled.log, labels: labelsOf(polled)}
	decoded.record.Number = SeqNum(polled.number)
	if polled.data != nil {
		decoded.record.Data = C.GoBytes(unsafe.Pointer(polled.data), C.int(polled.size))
	}
	for _, tag := range unsafe.Slice(polled.tags, polled.tag_count) {
		decoded.record.Tags = append(decoded.record.Tags, C.GoStringN(tag.data, C.int(tag.size)))
	}
	for _, view := range unsafe.Slice(polled.headers, polled.header_count) {
		header := Header{Name: C.GoStringN(view.name, C.int(view.name_size))}
		if view.value != nil {
			header.Value = C.GoBytes(unsafe.Pointer(view.value), C.int(view.value_size))
		}
		decoded.record.Headers = append(decoded.record.Headers, header)
	}
	if polled.time_ns != 0 {
		decoded.record.Time = time.Unix(int64(polled.time_ns/1e9), int64(polled.time_ns%1e9))
	}
	if polled.numbers != nil {
		decoded.numbers = append(decoded.numbers, unsafe.Slice((*SeqNum)(polled.numbers), c.parts)...)
	}
	return decoded, nil
}

// free may be called more than once, and while another goroutine waits.
func (c *call) free() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.handle == nil {
		return
	}
	// The library calls no waker after this.
	C.flexlog_call_free(c.handle)
	c.handle = nil
	if c.waker != 0 {
		c.waker.Delete()
	}
	c.woken.send()
}
