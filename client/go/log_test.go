package flexlog_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"
	"unsafe"

	"flexlog"
	"flexlog/internal/testnode"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

// fails requires an error of this kind.
func fails(t *testing.T, kind error, err error) *flexlog.Error {
	t.Helper()
	var failure *flexlog.Error
	if !errors.Is(err, kind) || !errors.As(err, &failure) || failure.Message == "" {
		t.Fatalf("got %#v, want an error of the kind '%v'", err, kind)
	}
	return failure
}

func records(payloads ...string) []flexlog.Record {
	var all []flexlog.Record
	for _, payload := range payloads {
		all = append(all, flexlog.Record{Data: []byte(payload)})
	}
	return all
}

func start(t *testing.T) (*flexlog.Client, *flexlog.Log) {
	return testnode.New(t).Start().Connect(nil)
}

func TestEveryLogHidesAnAbortMarker(t *testing.T) {
	client, log := start(t)
	committed := log.Committed()
	batch := records("a", "", "b")
	batch[1].Headers = []flexlog.Header{{Name: "kafka.txn", Value: []byte("0 abort")}}
	first := must(log.AppendBatch(ctx, batch))
	equal(t, must(log.ReadNext(ctx, first+1)).Number, first+2)
	equal(t, must(log.Uncommitted().ReadNext(ctx, first+1)).Number, first+2)
	equal(t, must(committed.ReadNext(ctx, first+1)).Number, first+2)
	fails(t, flexlog.ErrHole, errorOf(committed.Read(ctx, first+1)))
	subscription := must(committed.Subscribe(0))
	for _, want := range []string{"a", "b"} {
		equal(t, string(must(subscription.Next(ctx)).Data), want)
	}
	check(client.Close())
	fails(t, flexlog.ErrClosed, errorOf(log.Committed().Tail(ctx)))
}

func TestNumbersPrintAndParse(t *testing.T) {
	equal(t, must(flexlog.ParseSeqNum("3.17")), 3<<32|17)
	equal(t, must(flexlog.ParseSeqNum(flexlog.MaxSeqNum.String())), flexlog.MaxSeqNum)
	for _, text := range []string{"", "3", "3.", "1.2.3", "+1.2", "1.4294967296"} {
		fails(t, flexlog.ErrInvalid, errorOf(flexlog.ParseSeqNum(text)))
	}
}

func TestRecordsComeBackAsAppended(t *testing.T) {
	_, log := start(t)
	for _, sent := range []flexlog.Record{
		{Data: []byte{}},
		{Data: []byte("a\x00\xff"), Tags: []string{"", "\x00\xff"}},
		{Data: bytes.Repeat([]byte("x"), 1<<20)},
	} {
		before := time.Now()
		sent.Number = must(log.Append(ctx, sent.Data, sent.Tags...))
		read := must(log.Read(ctx, sent.Number))
		equal(t, read.Time.Before(before) || read.Time.After(time.Now()), false)
		sent.Time = read.Time
		equal(t, read, sent)
	}
	equal(t, must(log.Tag("").ReadNext(ctx, 0)).Number.String(), "1.1")
}

func TestAGivenTimeIsKept(t *testing.T) {
	_, log := start(t)
	batch := []flexlog.Record{{Time: time.Unix(1_000_000, 7)}}
	for _, number := range []flexlog.SeqNum{must(log.AppendBatch(ctx, batch)), must(must(log.Submit(ctx, batch)).Wait(ctx))} {
		equal(t, must(log.Read(ctx, number)).Time, batch[0].Time)
	}
}

func TestHeadersAndSixtyFourTagsComeBack(t *testing.T) {
	_, log := start(t)
	sent := flexlog.Record{Data: []byte("a"), Headers: []flexlog.Header{
		{Name: "k", Value: []byte("1")}, {Name: "", Value: []byte{}}, {Name: "é"}, {Name: "k", Value: []byte("\x00\xff")},
	}}
	for i := 0; i < 64; i++ {
		sent.Tags = append(sent.Tags, strconv.Itoa(i))
	}
	sent.Number = must(log.AppendBatch(ctx, []flexlog.Record{sent}))
	read := must(log.Tag("63").ReadNext(ctx, 0))
	sent.Time = read.Time
	equal(t, read, sent)
	equal(t, read.Header("k"), []byte("\x00\xff"))
	for _, invalid := range []flexlog.Record{
		{Tags: append(sent.Tags, "64")},
		{Headers: []flexlog.Header{{Name: "\xff"}}},
		{Data: []byte("a"), Headers: []flexlog.Header{{Value: make([]byte, 1<<20-8)}}},
	} {
		fails(t, flexlog.ErrInvalid, errorOf(log.AppendBatch(ctx, []flexlog.Record{invalid})))
	}
}

func TestACompactedColorHasKeysTombstonesAndAHorizon(t *testing.T) {
	client, _ := start(t)
	policy := flexlog.Compaction{KeyHeader: "id", MinLag: time.Hour}
	log := must(client.ColorWithLabels(ctx, "table", policy.Labels()))
	first := must(log.AppendBatch(ctx, []flexlog.Record{policy.Record("a", nil), policy.Tombstone("a")}))
	equal(t, must(log.Read(ctx, first)).Header("id"), []byte("a"))
	equal(t, policy.IsTombstone(must(log.Read(ctx, first))), false)
	equal(t, policy.IsTombstone(must(log.Read(ctx, first+1))), true)
	fails(t, flexlog.ErrInvalid, log.SetCompaction(ctx, &flexlog.Compaction{DirtyPercent: 101}))
	check(log.SetCompaction(ctx, nil))
	before := must(log.TombstoneHorizon(ctx))
	must(log.ReplaceLabels(ctx, nil, flexlog.Labels{"flexlog.tombstone-horizon": "1.10@7"}))
	after := must(log.TombstoneHorizon(ctx))
	equal(t, after.HasOvertaken(before, after.Below-1), true)
	equal(t, after.HasOvertaken(before, after.Below) || after.HasOvertaken(after, 0), false)
}

func TestLabelsAreReplacedOnlyIfAsExpected(t *testing.T) {
	client, plain := start(t)
	equal(t, must(plain.Labels(ctx)), flexlog.Labels{})
	first, second := flexlog.Labels{"team": "a=b", "empty": ""}, flexlog.Labels{"team": "c"}
	must(client.ColorWithLabels(ctx, "labeled", first))
	log := must(client.ColorWithLabels(ctx, "labeled", second))
	current, err := log.ReplaceLabels(ctx, nil, second)
	fails(t, flexlog.ErrConditionFailed, err)
	equal(t, current, first)
	equal(t, must(log.ReplaceLabels(ctx, current, second)), second)
	equal(t, must(log.Labels(ctx)), second)
	for _, invalid := range []flexlog.Labels{{"a=b": ""}, {"a": "\x00"}, {"a": strings.Repeat("v", 1024)}} {
		fails(t, flexlog.ErrInvalid, errorOf(log.ReplaceLabels(ctx, second, invalid)))
		fails(t, flexlog.ErrInvalid, errorOf(client.ColorWithLabels(ctx, "other", invalid)))
	}
}

func TestReadsSayWhyThereIsNoRecord(t *testing.T) {
	_, log := start(t)
	first := must(log.Append(ctx, []byte("a"), "ann"))
	second := must(log.Append(ctx, []byte("b"), "bob"))
	tail := must(log.Tail(ctx))
	equal(t, must(log.Tag("bob").ReadNext(ctx, 0)).Number, second)
	equal(t, must(log.Tag("ann").ReadPrev(ctx, flexlog.MaxSeqNum)).Number, first)
	equal(t, fails(t, flexlog.ErrNotFound, errorOf(log.Read(ctx, tail))).Number, tail)
	fails(t, flexlog.ErrNotFound, errorOf(log.Tag("bob").ReadPrev(ctx, first)))

	check(log.TrimTag(ctx, "bob", second))
	fails(t, flexlog.ErrHole, errorOf(log.Read(ctx, second)))
	equal(t, must(log.Trim(ctx, first)), first)
	equal(t, fails(t, flexlog.ErrTrimmed, errorOf(log.ReadNext(ctx, 0))).Number, first)
	fails(t, flexlog.ErrInvalid, errorOf(log.Trim(ctx, tail)))
}

func TestConditions(t *testing.T) {
	_, log := start(t)
	tagged := []flexlog.Record{{Tags: []string{"ann"}}}
	first := must(log.AppendBatch(ctx, tagged, flexlog.IfLast("ann", 0)))
	lost := fails(t, flexlog.ErrConditionFailed, errorOf(log.AppendBatch(ctx, tagged, flexlog.IfLast("ann", 0))))
	equal(t, lost.Number, first)
	equal(t, lost.OutcomeUnknown, false)

	held := flexlog.IfLast("ann", first)
	fails(t, flexlog.ErrConditionFailed, errorOf(log.AppendBatch(ctx, tagged, held, flexlog.IfTail(first))))
	last := must(log.AppendBatch(ctx, tagged, held, flexlog.IfTail(must(log.Tail(ctx)))))
	fails(t, flexlog.ErrConditionFailed, errorOf(must(log.Submit(ctx, tagged, held)).Wait(ctx)))
	fails(t, flexlog.ErrInvalid, errorOf(log.Submit(ctx, tagged, held, held)))

	check(log.TrimTag(ctx, "ann", last))
	fails(t, flexlog.ErrConditionFailed, errorOf(log.AppendBatch(ctx, tagged, flexlog.IfLast("ann", 0))))
	check(log.ForgetTag(ctx, "ann", last))
	must(log.AppendBatch(ctx, tagged, flexlog.IfLast("ann", 0)))
}

func TestAtomicAppends(t *testing.T) {
	node := testnode.New(t).Start()
	client, orders := node.Connect(nil)
	stock := must(client.Color(ctx, "stock"))
	must(stock.AppendBatch(ctx, records("a", "b", "c")))
	order := flexlog.Part{Log: orders, Records: records("lamp")}
	numbers := must(client.AppendAtomic(ctx, order, flexlog.Part{Log: stock, Records: records("-1", "-2")}))
	equal(t, string(must(orders.Read(ctx, numbers[0])).Data), "lamp")
	equal(t, string(must(stock.Read(ctx, numbers[1]+1)).Data), "-2")

	other, _ := node.Connect(nil)
	fails(t, flexlog.ErrInvalid, errorOf(other.AppendAtomic(ctx, order)))
	fails(t, flexlog.ErrInvalid, errorOf(client.AppendAtomic(ctx)))
	fails(t, flexlog.ErrInvalid, errorOf(client.AppendAtomic(ctx, order, flexlog.Part{Log: stock})))
	equal(t, must(orders.ReadPrev(ctx, flexlog.MaxSeqNum)).Number, numbers[0])
}

func TestPipelinedAppendsKeepTheirOrder(t *testing.T) {
	_, log := start(t)
	var all []*flexlog.Pending
	for i := 0; i < 10_000; i++ {
		all = append(all, must(log.Submit(ctx, records(strconv.Itoa(i)))))
	}
	subscription := must(log.Subscribe(0))
	defer subscription.Close()
	for i, pending := range all {
		record := must(subscription.Next(ctx))
		equal(t, string(record.Data), strconv.Itoa(i))
		equal(t, must(pending.Wait(ctx)), record.Number)
		equal(t, must(pending.Wait(ctx)), record.Number)
	}
}

func TestSubscriptionsReportTrimsAndContinue(t *testing.T) {
	_, log := start(t)
	first := must(log.Append(ctx, nil, "ann"))
	must(log.Append(ctx, nil, "bob"))
	last := must(log.Append(ctx, nil, "ann"))
	must(log.Trim(ctx, first))
	subscription := must(log.Tag("ann").Subscribe(0))
	defer subscription.Close()
	equal(t, fails(t, flexlog.ErrTrimmed, errorOf(subscription.Next(ctx))).Number, first)
	equal(t, subscription.Position(), 0)
	equal(t, must(subscription.Next(ctx)).Number, last)
	equal(t, subscription.Position(), last+1)
}

func TestAuxiliaryValues(t *testing.T) {
	_, log := start(t)
	number := must(log.Append(ctx, nil))
	fails(t, flexlog.ErrNotFound, errorOf(log.Aux(ctx, number)))
	check(log.SetAux(ctx, number, []byte("view")))
	equal(t, string(must(log.Aux(ctx, number))), "view")
	fails(t, flexlog.ErrInvalid, log.SetAux(ctx, number, make([]byte, 4097)))
}

func TestInvalidInputAppendsNothing(t *testing.T) {
	client, log := start(t)
	tail := must(log.Tail(ctx))
	var tags []string
	for i := 0; i < 1000; i++ {
		tags = append(tags, fmt.Sprint(i))
	}
	for _, err := range []error{
		errorOf(log.Append(ctx, make([]byte, 16<<20))),
		errorOf(log.Append(ctx, nil, tags...)),
		errorOf(log.Append(ctx, nil, strings.Repeat("x", 1000))),
		errorOf(log.AppendBatch(ctx, nil)),
		errorOf(log.Submit(ctx, nil)),
		errorOf(client.Color(ctx, "")),
		errorOf(client.Color(ctx, "orders\x00more")),
		errorOf(client.Color(ctx, "\xff")),
		errorOf(flexlog.Connect(ctx, "127.0.0.1:1", &flexlog.Options{AppendTimeout: -1})),
		errorOf(flexlog.Connect(ctx, "127.0.0.1:99999", nil)),
		errorOf(flexlog.Connect(ctx, "http://127.0.0.1:1", nil)),
		errorOf(log.AppendBatch(ctx, records("a"), make([]flexlog.Condition, 33)...)),
		errorOf(must(log.Subscribe(tail + 9<<32)).Next(ctx)),
	} {
		failure := fails(t, flexlog.ErrInvalid, err)
		equal(t, failure.OutcomeUnknown || failure.Retryable, false)
	}
	fails(t, flexlog.ErrNoSuchColor, errorOf(client.ExistingColor(ctx, "missing")))
	equal(t, must(log.Tail(ctx)), tail)
}

func TestBytesMayBePartOfAStructWithPointers(t *testing.T) {
	_, log := start(t)
	order := &struct {
		ID    [16]byte
		Items []string
	}{[16]byte{1, 2, 3}, strings.Fields("tea milk")}
	id, tag := order.ID[:], unsafe.String(&order.ID[0], len(order.ID))
	batch := []flexlog.Record{{Data: id, Tags: []string{tag}, Headers: []flexlog.Header{{Name: tag, Value: id}}}}
	number := must(log.AppendBatch(ctx, batch, flexlog.IfLast(tag, 0)))
	equal(t, must(must(log.Submit(ctx, []flexlog.Record{{Data: id}})).Wait(ctx)), number+1)
	check(log.SetAux(ctx, number, id))
	equal(t, must(log.Tag(tag).ReadNext(ctx, 0)).Data, id)
	equal(t, must(log.Tag(tag).ReadPrev(ctx, number)).Header(tag), id)
	equal(t, must(must(log.Tag(tag).Subscribe(0)).Next(ctx)).Number, number)
	check(log.TrimTag(ctx, tag, number))
}

func TestAPipelinedAppendCallsCTwice(t *testing.T) {
	_, log := start(t)
	for _, count := range []int{200, 2000} {
		before := runtime.NumCgoCall()
		window := make([]*flexlog.Pending, count)
		for i := range window {
			window[i] = must(log.Submit(ctx, records("tea")))
		}
		first := must(window[count-1].Wait(ctx)) - flexlog.SeqNum(count-1)
		for i, pending := range append(window, window...) {
			equal(t, must(pending.Wait(ctx)), first+flexlog.SeqNum(i%count))
		}
		if calls := int(runtime.NumCgoCall() - before); calls >= 3*count {
			t.Fatalf("%d appends made %d calls", count, calls)
		}
	}
}
