// Package flexlog is the Go client of FlexLog, a shared log. It binds the C library libflexlog, which it finds by
// pkg-config.
//
// A request parks only its goroutine, not a thread, and returns when its context ends. All types are safe for
// concurrent use. Errors are of type [*Error], and match the Err variables by [errors.Is].
package flexlog

// #cgo pkg-config: flexlog
// #include <stdlib.h>
// #include <flexlog.h>
import "C"

import (
	"context"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"time"
	"unsafe"
)

// Options are the settings of a client. The zero value of each field selects its default.
type Options struct {
	// Token is an access token, for a cluster with rights.
	Token string
	// CA is the path of a PEM file with the cluster's CA. It turns on encryption.
	CA string
	// Cert and Key are the paths of the PEM files of a client certificate. They need CA.
	Cert, Key string
	// ConnectTimeout limits one attempt to connect. The default is 5 s.
	ConnectTimeout time.Duration
	// RequestTimeout limits any request but an append. The default is 10 s.
	RequestTimeout time.Duration
	// AppendTimeout limits an append, including retries and backpressure. The default is 30 s.
	AppendTimeout time.Duration
}

// pairs returns the names and values of the options that are set, in turn.
func (o *Options) pairs() []string {
	if o == nil {
		return nil
	}
	var pairs []string
	for name, value := range map[string]string{
		"token":              o.Token,
		"ca":                 o.CA,
		"cert":               o.Cert,
		"key":                o.Key,
		"connect_timeout_ms": milliseconds(o.ConnectTimeout),
		"request_timeout_ms": milliseconds(o.RequestTimeout),
		"append_timeout_ms":  milliseconds(o.AppendTimeout),
	} {
		if value != "" {
			pairs = append(pairs, name, value)
		}
	}
	return pairs
}

func milliseconds(timeout time.Duration) string {
	if timeout == 0 {
		return ""
	}
	if timeout > 0 {
		timeout = max(timeout, time.Millisecond)
	}
	return strconv.FormatInt(timeout.Milliseconds(), 10)
}

// A Client is a connection to a cluster. It reconnects automatically. One is enough for a process.
type Client struct {
	// mutex keeps the handles alive while a request starts. It is never held while a request waits.
	mutex sync.RWMutex
	// handle is nil once the client is closed.
	handle *C.flexlog_client
	// logs has the handles that Close must free.
	logs map[*C.flexlog_log]struct{}
	// closing is the handle while calls of Shutdown use it, and closers is their number. The last one frees it.
	closing *C.flexlog_client
	closers int
}

// Connect connects to a cluster. The addresses are a comma-separated list of its nodes, each HOST:PORT or HOST. The
// options may be nil.
func Connect(ctx context.Context, addresses string, options *Options) (*Client, error) {
	if err := ctx.Err(); err != nil {
		return nil, interrupted("connect", err, reads)
	}
	texts, err := newTexts(addresses, options.pairs())
	if err != nil {
		return nil, err
	}
	defer texts.free()
	connected, err := newCall(C.flexlog_connect(texts.name(), texts.options()), "connect", reads).finish(ctx)
	if err != nil {
		return nil, err
	}
	return &Client{handle: connected.client, logs: map[*C.flexlog_log]struct{}{}}, nil
}

// Close waits until the appends in flight have finished or timed out, and disconnects. Appends that still wait under
// backpressure are not sent. They fail with [ErrClosed], as do subscriptions and later requests. It always returns nil.
func (c *Client) Close() error {
	return c.Shutdown(context.Background())
}

// Shutdown is like [Client.Close], but stops waiting when the context ends. If appends are still in flight then, it
// returns the context's error, and they fail with [ErrClosed] and OutcomeUnknown. The client is closed either way.
// Concurrent calls, also of Close, wait together until the first context ends.
func (c *Client) Shutdown(ctx context.Context) error {
	c.mutex.Lock()
	if c.handle != nil {
		c.closing, c.handle = c.handle, nil
	}
	handle := c.closing
	c.closers++
	c.mutex.Unlock()
	defer c.endShutdown()
	aborted := make(chan struct{})
	cancelAbort := context.AfterFunc(ctx, func() {
		C.flexlog_shutdown(handle, 0)
		close(aborted)
	})
	isComplete := bool(C.flexlog_shutdown(handle, C.FLEXLOG_FOREVER))
	if !cancelAbort() {
		<-aborted
	}
	if cause := ctx.Err(); cause != nil && !isComplete {
		err := newError(cause, "the client was closed with appends in flight, so check before repeating them: %v", cause)
		err.OutcomeUnknown = true
		return err
	}
	return nil
}

// endShutdown frees the handles, unless another call of Shutdown still uses them.
func (c *Client) endShutdown() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.closers--; c.closers > 0 {
		return
	}
	C.flexlog_close(c.closing)
	for log := range c.logs {
		C.flexlog_log_free(log)
	}
	c.closing, c.logs = nil, nil
}

// hold locks the mutex for reading, unless the context has ended or the client is closed.
func (c *Client) hold(ctx context.Context, what string) error {
	if err := ctx.Err(); err != nil {
		return interrupted(what, err, reads)
	}
	c.mutex.RLock()
	if c.handle == nil {
		c.mutex.RUnlock()
		return newError(ErrClosed, "cannot %s, as the client is closed: connect again", what)
	}
	return nil
}

// start makes a request, unless the context has ended or the client is closed.
func (c *Client) start(ctx context.Context, what string, effect effect, request func() *C.flexlog_call) (*call, error) {
	if err := c.hold(ctx, what); err != nil {
		return nil, err
	}
	defer c.mutex.RUnlock()
	return newCall(request(), what, effect), nil
}

// Color returns the log of the named color, which is created if there is none.
func (c *Client) Color(ctx context.Context, name string) (*Log, error) {
	return c.color(ctx, name, writes, nil)
}

// ExistingColor returns the log of the named color, or [ErrNoSuchColor].
func (c *Client) ExistingColor(ctx context.Context, name string) (*Log, error) {
	return c.color(ctx, name, reads, nil)
}

func (c *Client) color(ctx context.Context, name string, effect effect, options []string) (*Log, error) {
	texts, err := newTexts(name, append(options, "create", strconv.FormatBool(effect == writes)))
	if err != nil {
		return nil, err
	}
	defer texts.free()
	call, err := c.start(ctx, "access color '"+name+"'", effect, func() *C.flexlog_call {
		return C.flexlog_color(c.handle, texts.name(), texts.options())
	})
	if err != nil {
		return nil, err
	}
	found, err := call.finish(ctx)
	if err != nil {
		return nil, err
	}
	return &Log{Stream{color: c.adopt(name, found.log)}}, nil
}

// A color owns the handle of a log. Close frees the handle, or else the garbage collector does.
type color struct {
	client *Client
	handle *C.flexlog_log
	name   string
	// The descriptions of requests, for errors.
	appending, reading, changing string
}

func (c *Client) adopt(name string, handle *C.flexlog_log) *color {
	quoted := "color '" + name + "'"
	adopted := &color{c, handle, name, "append to " + quoted, "read " + quoted, "change " + quoted}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.handle == nil {
		// Requests fail before they use the handle.
		C.flexlog_log_free(handle)
		return adopted
	}
	c.logs[handle] = struct{}{}
	runtime.SetFinalizer(adopted, (*color).free)
	return adopted
}

func (c *color) free() {
	c.client.mutex.Lock()
	defer c.client.mutex.Unlock()
	if c.client.handle != nil {
		delete(c.client.logs, c.handle)
		C.flexlog_log_free(c.handle)
	}
}

// texts are C strings: a name, then options, then nil.
type texts []*C.char

func newTexts(name string, options []string) (texts, error) {
	var all texts
	for _, text := range append([]string{name}, options...) {
		if strings.ContainsRune(text, 0) {
			all.free()
			return nil, newError(ErrInvalid, "%q or one of its options or labels has a NUL byte: remove it", name)
		}
		all = append(all, C.CString(text))
	}
	return append(all, nil), nil
}

func (t texts) name() *C.char { return t[0] }

func (t texts) options() **C.char { return &t[1] }

func (t texts) free() {
	for _, text := range t {
		C.free(unsafe.Pointer(text))
	}
}
