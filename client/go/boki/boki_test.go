package boki_test

import (
	"context"
	"errors"
	"math"
	"reflect"
	"testing"
	"time"

	"flexlog"
	"flexlog/boki"
	"flexlog/internal/testnode"
)

// entry and environment stand in for the types of a program that was written for Boki.
type entry boki.LogEntry

type environment interface {
	SharedLogAppend(context.Context, []uint64, []byte) (uint64, error)
	SharedLogReadNext(context.Context, uint64, uint64) (*entry, error)
	SharedLogReadNextBlock(context.Context, uint64, uint64) (*entry, error)
	SharedLogReadPrev(context.Context, uint64, uint64) (*entry, error)
	SharedLogCheckTail(context.Context, uint64) (*entry, error)
	SharedLogSetAuxData(context.Context, uint64, []byte) error
}

var ctx = context.Background()

type fixture struct {
	environment
	t   *testing.T
	log *flexlog.Log
}

func start(t *testing.T) fixture {
	_, log := testnode.New(t).Start().Connect(nil)
	return fixture{boki.New[entry](log), t, log}
}

func (f fixture) append(tags ...uint64) *entry {
	f.t.Helper()
	number, err := f.SharedLogAppend(ctx, append(tags, tags...), []byte("data"))
	if err != nil {
		f.t.Fatal(err)
	}
	return &entry{SeqNum: number, Tags: tags, Data: []byte("data")}
}

func (f fixture) expect(want *entry) func(*entry, error) {
	return func(got *entry, err error) {
		f.t.Helper()
		if err != nil || !reflect.DeepEqual(got, want) {
			f.t.Errorf("got %v and %v, want %v", got, err, want)
		}
	}
}

// readInBackground starts a blocking read, and returns a function that waits for its result.
func (f fixture) readInBackground(tag, from uint64) func() (*entry, error) {
	var got *entry
	done := make(chan error, 1)
	go func() {
		var err error
		got, err = f.SharedLogReadNextBlock(ctx, tag, from)
		done <- err
	}()
	return func() (*entry, error) {
		err := <-done
		return got, err
	}
}

func TestReadsFollowTagsAndTakeAnyNumber(t *testing.T) {
	f := start(t)
	f.expect(nil)(f.SharedLogCheckTail(ctx, 0))
	first, second, third := f.append(1, 2), f.append(), f.append(2)
	third.AuxData = []byte("view")
	f.expect(nil)(nil, f.SharedLogSetAuxData(ctx, third.SeqNum, third.AuxData))

	f.expect(first)(f.SharedLogCheckTail(ctx, 1))
	f.expect(third)(f.SharedLogReadNext(ctx, 2, first.SeqNum+1))
	f.expect(second)(f.SharedLogReadNext(ctx, 0, first.SeqNum+1))
	f.expect(first)(f.SharedLogReadPrev(ctx, 2, third.SeqNum-1))
	for _, below := range []uint64{0, 1, first.SeqNum - 1} {
		f.expect(first)(f.SharedLogReadNext(ctx, 2, below))
		f.expect(nil)(f.SharedLogReadPrev(ctx, 2, below))
	}
	for _, above := range []uint64{third.SeqNum + 1, 2<<32 - 1, 2 << 32, 0xffff << 48, math.MaxUint64} {
		f.expect(nil)(f.SharedLogReadNext(ctx, 2, above))
		f.expect(third)(f.SharedLogReadPrev(ctx, 2, above))
	}
}

func TestAnEntryHasUpToSixtyFourTags(t *testing.T) {
	f := start(t)
	var tags []uint64
	for tag := uint64(1); tag <= 64; tag++ {
		tags = append(tags, tag)
	}
	f.expect(f.append(tags...))(f.SharedLogCheckTail(ctx, 64))
	if _, err := f.SharedLogAppend(ctx, append(tags, 65), nil); !errors.Is(err, flexlog.ErrInvalid) {
		t.Errorf("got %v for 65 tags", err)
	}
}

func TestABlockingReadWaitsForItsEntryOrItsContext(t *testing.T) {
	f := start(t)
	first := f.append(1)
	f.expect(first)(f.SharedLogReadNextBlock(ctx, 1, 0))
	result := f.readInBackground(1, first.SeqNum+2)
	for _, from := range []uint64{first.SeqNum + 1, 0xffff << 48} {
		brief, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		f.expect(nil)(f.SharedLogReadNextBlock(brief, 1, from))
		cancel()
	}
	f.append(1)
	f.append(2)
	f.expect(f.append(1))(result())
}

func TestABlockingReadWaitsWhileEverySubscriptionIsTaken(t *testing.T) {
	f := start(t)
	f.append()
	for count := 0; ; count++ {
		subscription, err := f.log.Subscribe(0)
		f.expect(nil)(nil, err)
		defer subscription.Close()
		if _, err := subscription.Next(ctx); err != nil {
			if count != 256 || !errors.Is(err, flexlog.ErrOverLimit) {
				t.Fatalf("got %#v after %d subscriptions", err, count)
			}
			break
		}
	}
	result := f.readInBackground(1, 0)
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	f.expect(nil)(f.SharedLogReadNextBlock(brief, 1, 0))
	f.expect(f.append(1))(result())
}

func TestTheTagZeroAndTrimmedRecordsAreErrors(t *testing.T) {
	f := start(t)
	if _, err := f.SharedLogAppend(ctx, []uint64{0}, []byte("data")); !errors.Is(err, flexlog.ErrInvalid) {
		t.Errorf("got %v for the tag 0", err)
	}
	if _, err := f.log.Trim(ctx, flexlog.SeqNum(f.append(1).SeqNum)); err != nil {
		t.Fatal(err)
	}
	if _, err := f.SharedLogReadNext(ctx, 1, 0); !errors.Is(err, flexlog.ErrTrimmed) {
		t.Errorf("got %v for a trimmed record", err)
	}
}
