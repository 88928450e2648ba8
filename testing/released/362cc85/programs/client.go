// The Go module. `client ADDRESS COLOR` prints `ok`; the checker prepares the color `parcels`.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"flexlog"
	"flexlog/boki"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func failure[T any](_ T, err error) *flexlog.Error {
	var failed *flexlog.Error
	check(errors.As(err, &failed) && errors.Is(err, failed.Kind) && failed.Message != "")
	return failed
}

func check(holds bool) {
	if !holds {
		panic("a result has changed")
	}
}

var _ = []error{
	flexlog.ErrUnauthenticated, flexlog.ErrDenied, flexlog.ErrOverLimit, flexlog.ErrFull, flexlog.ErrUnavailable, flexlog.ErrFailed,
}

func main() {
	ctx, name := context.Background(), os.Args[2]
	options := flexlog.Options{
		Token: "", CA: "", Cert: "", Key: "", ConnectTimeout: time.Minute, RequestTimeout: time.Minute, AppendTimeout: time.Minute,
	}
	client := must(flexlog.Connect(ctx, os.Args[1], &options))
	check(failure(client.ExistingColor(ctx, name)).Kind == flexlog.ErrNoSuchColor)
	log := must(client.ColorWithLabels(ctx, name, flexlog.Labels{"team": "shop"}))
	must(log.ReplaceLabels(ctx, flexlog.Labels{"team": "shop"}, flexlog.Labels{"team": "billing"}))
	check(log.Name() == name && must(log.Labels(ctx))["team"] == "billing")

	first := must(log.Append(ctx, []byte("one"), "bob"))
	check(must(flexlog.ParseSeqNum(first.String())) == first && failure(flexlog.ParseSeqNum("x")).Kind == flexlog.ErrInvalid)
	headers := []flexlog.Header{{Name: "draft"}, {Name: "to", Value: []byte("cy")}}
	batch := []flexlog.Record{{Data: []byte("two"), Tags: []string{"ann"}, Headers: headers}}
	var pending *flexlog.Pending = must(log.Submit(ctx, batch, flexlog.IfTail(must(log.Tail(ctx)))))
	second := must(pending.Wait(ctx))
	record := must(log.Read(ctx, second))
	check(string(record.Data) == "two" && record.Tags[0] == "ann" && !record.Time.IsZero())
	check(record.Headers[0].Value == nil && string(record.Header("to")) == "cy")
	failed := failure(log.AppendBatch(ctx, batch, flexlog.IfLast("ann", 0)))
	check(failed.Kind == flexlog.ErrConditionFailed && failed.Number == second && !failed.Retryable && !failed.OutcomeUnknown)
	other := must(client.Color(ctx, name+"/other"))
	third := must(client.AppendAtomic(ctx, flexlog.Part{Log: other, Records: batch}, flexlog.Part{Log: log, Records: batch}))[1]

	var stream flexlog.Stream = log.Tag("ann")
	check(must(stream.ReadNext(ctx, 0)).Number == second && must(log.ReadPrev(ctx, flexlog.MaxSeqNum)).Number == third)
	var subscription *flexlog.Subscription = must(stream.Subscribe(second + 1))
	check(must(subscription.Next(ctx)).Number == third && subscription.Position() > third)
	brief, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	check(failure(subscription.Next(brief)).Kind == context.DeadlineExceeded && subscription.Close() == nil)
	check(failure(log.Aux(ctx, first)).Kind == flexlog.ErrNotFound)
	check(log.SetAux(ctx, first, []byte("aux")) == nil && string(must(log.Aux(ctx, first))) == "aux")
	check(log.TrimTag(ctx, "ann", second) == nil && failure(log.Read(ctx, second)).Kind == flexlog.ErrHole)
	check(log.ForgetTag(ctx, "bob", first) == nil && must(log.Trim(ctx, second)) >= second)
	check(failure(log.Read(ctx, first)).Kind == flexlog.ErrTrimmed)

	var book *boki.Book[boki.LogEntry] = boki.New[boki.LogEntry](other)
	step := must(book.SharedLogAppend(ctx, []uint64{7}, []byte("step")))
	check(must(other.Read(ctx, flexlog.SeqNum(step))).Tags[0] == "\x00\x00\x00\x00\x00\x00\x00\x07")
	check(book.SharedLogSetAuxData(ctx, step, []byte("aux")) == nil && string(must(book.SharedLogCheckTail(ctx, 7)).AuxData) == "aux")
	check(must(book.SharedLogReadNext(ctx, 7, 0)).SeqNum == step && must(book.SharedLogReadNextBlock(ctx, 7, 0)).Tags[0] == 7)
	check(must(book.SharedLogReadPrev(ctx, 7, step-1)) == nil)

	policy := flexlog.Compaction{KeyHeader: "id", TombstoneHeader: "gone", DeleteRetention: time.Hour, MaxLag: time.Second}
	users := must(client.ColorWithLabels(ctx, name+"/users", policy.Labels()))
	before := must(users.TombstoneHorizon(ctx))
	first = must(users.AppendBatch(ctx, []flexlog.Record{policy.Record("a", []byte("1")), policy.Tombstone("a")}))
	for !policy.IsTombstone(must(users.ReadNext(ctx, first))) {
		time.Sleep(300 * time.Millisecond)
	}
	check(!must(users.TombstoneHorizon(ctx)).HasOvertaken(before, first) && users.SetCompaction(ctx, nil) == nil)
	check(string(must(must(client.Color(ctx, "parcels")).Committed().ReadPrev(ctx, flexlog.MaxSeqNum)).Data) == "milk")
	check(client.Shutdown(ctx) == nil && client.Close() == nil && failure(log.Tail(ctx)).Kind == flexlog.ErrClosed)
	fmt.Println("ok")
}
