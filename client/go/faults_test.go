package flexlog_test

import (
	"context"
	"errors"
	"runtime"
	"runtime/pprof"
	"strconv"
	"sync"
	"testing"
	"time"

	"flexlog"
	"flexlog/internal/testnode"
)

// briefly returns a context for a request that cannot finish.
func briefly(t *testing.T) context.Context {
	brief, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	t.Cleanup(cancel)
	return brief
}

func TestAnEndedContextSendsNothing(t *testing.T) {
	_, log := start(t)
	ended, cancel := context.WithCancel(ctx)
	cancel()
	equal(t, fails(t, context.Canceled, errorOf(log.Append(ended, nil))).OutcomeUnknown, false)
	equal(t, must(log.Append(ctx, nil)).String(), "1.0")
}

func TestContextsEndRequestsToAFrozenNode(t *testing.T) {
	node := testnode.New(t).Start()
	_, log := node.Connect(nil)
	must(log.Append(ctx, nil))
	subscription := must(log.Tag("late").Subscribe(0))
	node.Freeze()
	equal(t, fails(t, context.DeadlineExceeded, errorOf(log.Append(briefly(t), nil, "late"))).OutcomeUnknown, true)
	equal(t, fails(t, context.DeadlineExceeded, errorOf(log.Tail(briefly(t)))).Retryable, true)
	fails(t, context.DeadlineExceeded, errorOf(subscription.Next(briefly(t))))
	fails(t, context.DeadlineExceeded, errorOf(flexlog.Connect(briefly(t), node.Address, nil)))
	node.Thaw()
	equal(t, must(subscription.Next(ctx)).Number.String(), "1.1")
}

func TestBackpressureBoundsSubmissions(t *testing.T) {
	node := testnode.New(t).Start()
	_, log := node.Connect(nil)
	must(log.Append(ctx, nil))
	node.Freeze()
	large := []flexlog.Record{{Data: make([]byte, 1<<20)}}
	var last *flexlog.Pending
	for count := 0; ; count++ {
		pending, err := log.Submit(briefly(t), large)
		if err != nil {
			equal(t, fails(t, context.DeadlineExceeded, err).OutcomeUnknown, false)
			break
		}
		equal(t, count < 100, true)
		last = pending
	}
	equal(t, fails(t, context.DeadlineExceeded, errorOf(last.Wait(briefly(t)))).OutcomeUnknown, true)
	node.Thaw()
	number := must(last.Wait(ctx))
	// The refused batch took no number.
	equal(t, must(log.Append(ctx, nil)), number+1)
}

func TestTheClientsTimeoutReportsAnUnknownOutcome(t *testing.T) {
	node := testnode.New(t).Start()
	_, log := node.Connect(&flexlog.Options{AppendTimeout: 2 * time.Second})
	must(log.Append(ctx, nil))
	node.Freeze()
	defer node.Thaw()
	failure := fails(t, flexlog.ErrUnavailable, errorOf(log.Append(ctx, nil)))
	equal(t, failure.OutcomeUnknown, true)
	equal(t, failure.Retryable, false)
}

func TestAppendsAndSubscriptionsSurviveACrash(t *testing.T) {
	node := testnode.New(t).Start()
	_, log := node.Connect(nil)
	subscription := must(log.Subscribe(0))
	before := must(log.Append(ctx, nil))
	node.Kill()
	equal(t, fails(t, flexlog.ErrUnavailable, errorOf(flexlog.Connect(ctx, node.Address, nil))).Retryable, true)
	pending := must(log.Submit(ctx, records("during")))
	node.Start()
	equal(t, must(subscription.Next(ctx)).Number, before)
	equal(t, must(subscription.Next(ctx)).Number, must(pending.Wait(ctx)))
}

func TestCloseFinishesAppendsAndEndsEverythingElse(t *testing.T) {
	client, log := start(t)
	results := make(chan error)
	ownClose, clientClose := must(log.Tag("a").Subscribe(0)), must(log.Tag("b").Subscribe(0))
	for _, subscription := range []*flexlog.Subscription{ownClose, ownClose, clientClose} {
		go func(subscription *flexlog.Subscription) { results <- errorOf(subscription.Next(ctx)) }(subscription)
	}
	for i := 0; i < 8; i++ {
		go func() {
			var err error
			for err == nil {
				_, err = log.Append(ctx, nil)
			}
			results <- err
		}()
	}
	must(log.Append(ctx, nil))
	check(ownClose.Close())
	pending := must(log.Submit(ctx, records("last")))
	check(errors.Join(client.Close(), client.Close()))
	for i := 0; i < 3+8; i++ {
		fails(t, flexlog.ErrClosed, <-results)
	}
	must(pending.Wait(ctx))
	fails(t, flexlog.ErrClosed, errorOf(log.Subscribe(0)))
}

func TestShutdownEndsWithItsContext(t *testing.T) {
	node := testnode.New(t).Start()
	client, log := node.Connect(&flexlog.Options{AppendTimeout: time.Hour})
	idle, _ := node.Connect(nil)
	never := flexlog.IfLast("never", 0)
	must(log.AppendBatch(ctx, records("first"), never, never))
	node.Freeze()
	pending := must(log.Submit(ctx, records("sent")))
	waits, guarded := make(chan struct{}), make(chan error)
	waiting := started{ctx, sync.OnceFunc(func() { close(waits) })}
	go func() { guarded <- errorOf(log.AppendBatch(waiting, records("sent"), never, never)) }()
	<-waits
	equal(t, fails(t, context.DeadlineExceeded, client.Shutdown(briefly(t))).OutcomeUnknown, true)
	equal(t, fails(t, flexlog.ErrClosed, errorOf(pending.Wait(ctx))).OutcomeUnknown, true)
	equal(t, fails(t, flexlog.ErrClosed, <-guarded).OutcomeUnknown, true)
	check(idle.Shutdown(briefly(t)))
}

// started is a context that reports when its request first waits.
type started struct {
	context.Context
	report func()
}

func (s started) Done() <-chan struct{} {
	s.report()
	return s.Context.Done()
}

func TestCloseDropsTheAppendsThatWaitForTheWindow(t *testing.T) {
	node := testnode.New(t).Start()
	client, log := node.Connect(nil)
	never := flexlog.IfLast("never", 0)
	// The first append with several conditions needs an answer of the node before it waits for the window.
	must(log.AppendBatch(ctx, records("first"), never, never))
	node.Freeze()
	large := []flexlog.Record{{Data: make([]byte, 1<<20)}}
	// Half of the window. Pacing holds some of these back, until it takes the shard for down and ends.
	var last *flexlog.Pending
	for i := 0; i < 16; i++ {
		last = must(log.Submit(ctx, large))
	}
	untilFull, cancel := context.WithCancel(ctx)
	defer cancel()
	filling := started{untilFull, cancel}
	for pending, err := log.Submit(filling, large); err == nil; pending, err = log.Submit(filling, large) {
		last = pending
	}
	appends := []func(context.Context) error{
		func(ctx context.Context) error { return errorOf(log.Submit(ctx, large)) },
		func(ctx context.Context) error { return errorOf(log.AppendBatch(ctx, large)) },
		func(ctx context.Context) error { return errorOf(log.AppendBatch(ctx, large, never, never)) },
	}
	results := make(chan error)
	for _, run := range appends {
		waits := make(chan struct{})
		waiting := started{ctx, sync.OnceFunc(func() { close(waits) })}
		go func(run func(context.Context) error) { results <- run(waiting) }(run)
		<-waits
	}
	go func() { results <- client.Close() }()
	for range appends {
		equal(t, fails(t, flexlog.ErrClosed, <-results).OutcomeUnknown, false)
	}
	node.Thaw()
	check(<-results)
	_, other := node.Connect(nil)
	equal(t, must(other.Tail(ctx)), must(last.Wait(ctx))+1)
}

func TestWaitingGoroutinesNeedNoThreads(t *testing.T) {
	const goroutines = 1000
	client, _ := start(t)
	threads := pprof.Lookup("threadcreate")
	before := threads.Count()
	results := make(chan bool)
	for i := 0; i < goroutines; i++ {
		go func(payload string) {
			// Each log is left to the garbage collector.
			log := must(client.Color(ctx, "orders"))
			results <- string(must(log.Read(ctx, must(log.Append(ctx, []byte(payload))))).Data) == payload
		}(strconv.Itoa(i))
	}
	for i := 0; i < goroutines; i++ {
		equal(t, <-results, true)
		if i%100 == 0 {
			runtime.GC()
		}
	}
	if created := threads.Count() - before; created > goroutines/4 {
		t.Fatalf("%d goroutines created %d threads", goroutines, created)
	}
}
