// Package boki offers the six log calls of the serverless runtime Boki (Jia and Witchel, SOSP 2021) on a FlexLog color.
//
// A LogBook is a color, and a tag is its 8 bytes in big-endian order. The tag 0 selects the whole color.
package boki

import (
	"context"
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"time"

	"flexlog"
)

// The pause of a blocking read that polls doubles from the first to the second.
const (
	minPollInterval = 10 * time.Millisecond
	maxPollInterval = 500 * time.Millisecond
)

// LogEntry has the fields of Boki's type of that name.
type LogEntry = struct {
	SeqNum  uint64
	Tags    []uint64
	Data    []byte
	AuxData []byte
}

// A Book has the log calls of Boki's interface Environment. With Boki's own types.LogEntry as E, a struct that embeds
// it has these methods of that interface.
//
// Reads return nil without an error if there is no such entry. Boki has no trims, so a read that meets trimmed records
// fails with [flexlog.ErrTrimmed].
type Book[E ~LogEntry] struct {
	log *flexlog.Log
}

// New returns the LogBook that is stored in this color.
func New[E ~LogEntry](log *flexlog.Log) *Book[E] {
	return &Book[E]{log}
}

func encodeTag(tag uint64) string {
	return string(binary.BigEndian.AppendUint64(nil, tag))
}

func (b *Book[E]) stream(tag uint64) flexlog.Stream {
	if tag == 0 {
		return b.log.Stream
	}
	return b.log.Tag(encodeTag(tag))
}

// SharedLogAppend appends an entry, and returns its number. No tag may be 0, and a repeated tag counts once.
func (b *Book[E]) SharedLogAppend(ctx context.Context, tags []uint64, data []byte) (uint64, error) {
	var encoded []string
	for _, tag := range tags {
		if tag == 0 {
			return 0, &flexlog.Error{Kind: flexlog.ErrInvalid, Message: "the tag 0 selects the whole log: omit it"}
		}
		encoded = append(encoded, encodeTag(tag))
	}
	slices.Sort(encoded)
	number, err := b.log.Append(ctx, data, slices.Compact(encoded)...)
	return uint64(number), err
}

// SharedLogReadNext returns the tag's first entry at or after seqNum.
func (b *Book[E]) SharedLogReadNext(ctx context.Context, tag uint64, seqNum uint64) (*E, error) {
	record, err := b.stream(tag).ReadNext(ctx, flexlog.SeqNum(seqNum))
	return b.entry(ctx, record, err)
}

// SharedLogReadNextBlock is like SharedLogReadNext, but waits for the entry. As in Boki, it returns nil without an
// error when the context ends. It waits on a subscription, or polls while the connection has none to spare.
func (b *Book[E]) SharedLogReadNextBlock(ctx context.Context, tag uint64, seqNum uint64) (*E, error) {
	record, err := awaitRecord(ctx, b.stream(tag), flexlog.SeqNum(seqNum))
	entry, err := b.entry(ctx, record, err)
	if err != nil && errors.Is(err, ctx.Err()) {
		return nil, nil
	}
	return entry, err
}

func awaitRecord(ctx context.Context, stream flexlog.Stream, from flexlog.SeqNum) (flexlog.Record, error) {
	for pause := minPollInterval; ; pause = min(2*pause, maxPollInterval) {
		record, err := stream.ReadNext(ctx, from)
		var missing *flexlog.Error
		if !errors.As(err, &missing) || missing.Kind != flexlog.ErrNotFound {
			return record, err
		}
		record, err = follow(ctx, stream, from, missing.Number)
		if !errors.Is(err, flexlog.ErrOverLimit) {
			return record, err
		}
		// A queue for subscriptions could deadlock: the reads that hold them may depend on this one.
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return record, ctx.Err()
		}
	}
}

// follow subscribes to the stream until it delivers a record at or after from.
func follow(ctx context.Context, stream flexlog.Stream, from, tail flexlog.SeqNum) (flexlog.Record, error) {
	// A subscription cannot start in a future epoch, so it starts at the tail at the latest.
	subscription, err := stream.Subscribe(min(from, tail))
	if err != nil {
		return flexlog.Record{}, err
	}
	defer subscription.Close()
	for {
		record, err := subscription.Next(ctx)
		var failure *flexlog.Error
		isEarlierTrim := errors.As(err, &failure) && failure.Kind == flexlog.ErrTrimmed && failure.Number < from
		if record.Number >= from || (err != nil && !isEarlierTrim) {
			return record, err
		}
	}
}

// SharedLogReadPrev returns the tag's last entry at or before seqNum.
func (b *Book[E]) SharedLogReadPrev(ctx context.Context, tag uint64, seqNum uint64) (*E, error) {
	record, err := b.stream(tag).ReadPrev(ctx, flexlog.SeqNum(seqNum))
	return b.entry(ctx, record, err)
}

// SharedLogCheckTail returns the tag's last entry.
func (b *Book[E]) SharedLogCheckTail(ctx context.Context, tag uint64) (*E, error) {
	return b.SharedLogReadPrev(ctx, tag, math.MaxUint64)
}

// SharedLogSetAuxData sets an entry's auxiliary data, which later reads return unless it was evicted.
func (b *Book[E]) SharedLogSetAuxData(ctx context.Context, seqNum uint64, auxData []byte) error {
	return b.log.SetAux(ctx, flexlog.SeqNum(seqNum), auxData)
}

// entry converts the outcome of a read, and fetches the record's auxiliary data.
func (b *Book[E]) entry(ctx context.Context, record flexlog.Record, err error) (*E, error) {
	if errors.Is(err, flexlog.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	aux, err := b.log.Aux(ctx, record.Number)
	if err != nil && !errors.Is(err, flexlog.ErrNotFound) {
		return nil, err
	}
	var tags []uint64
	for _, tag := range record.Tags {
		// Other clients of the color may add tags that Boki's calls cannot name.
		if len(tag) == 8 {
			tags = append(tags, binary.BigEndian.Uint64([]byte(tag)))
		}
	}
	return &E{SeqNum: uint64(record.Number), Tags: tags, Data: record.Data, AuxData: aux}, nil
}
