//go:build cgo

package flexlog

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
)

const (
	policyLabel  = "flexlog.compaction"
	horizonLabel = "flexlog.tombstone-horizon"
)

// Compaction is the policy of a compacted color, which keeps only the last record of each key. A field that is zero has
// its default.
type Compaction struct {
	// KeyHeader is the header that has a record's key: "key".
	KeyHeader string
	// TombstoneHeader is the header that makes a record with an empty payload delete its key: "tombstone".
	TombstoneHeader string
	// DeleteRetention is how long a tombstone stays after the earlier records of its key are gone: a day.
	DeleteRetention time.Duration
	// MinLag is how long every record stays.
	MinLag time.Duration
	// MaxLag is how long new records may wait for a compaction.
	MaxLag time.Duration
	// DirtyPercent is the share of new bytes at which a busy color is compacted: 50.
	DirtyPercent int
}

func (c Compaction) headers() (key, tombstone string) {
	if c.KeyHeader == "" {
		c.KeyHeader = "key"
	}
	if c.TombstoneHeader == "" {
		c.TombstoneHeader = "tombstone"
	}
	return c.KeyHeader, c.TombstoneHeader
}

// Labels returns the policy as labels, for [Client.ColorWithLabels].
func (c Compaction) Labels() Labels {
	key, tombstone := c.headers()
	text := "key_header=" + key + ",tombstone_header=" + tombstone
	add := func(name string, value time.Duration) {
		millis := value.Milliseconds()
		if value%time.Millisecond > 0 {
			millis++
		}
		if millis != 0 {
			text += fmt.Sprintf(",%s=%d", name, millis)
		}
	}
	add("delete_retention_ms", c.DeleteRetention)
	add("min_lag_ms", c.MinLag)
	add("max_lag_ms", c.MaxLag)
	if c.DirtyPercent != 0 {
		text += fmt.Sprintf(",dirty_percent=%d", c.DirtyPercent)
	}
	return Labels{policyLabel: text}
}

// Record returns a record that sets key to value.
func (c Compaction) Record(key string, value []byte) Record {
	name, _ := c.headers()
	return Record{Data: value, Headers: []Header{{Name: name, Value: []byte(key)}}}
}

// Tombstone returns a record that deletes key.
func (c Compaction) Tombstone(key string) Record {
	name, tombstone := c.headers()
	return Record{Headers: []Header{{Name: name, Value: []byte(key)}, {Name: tombstone}}}
}

// IsTombstone reports whether a record deletes its key.
func (c Compaction) IsTombstone(record Record) bool {
	_, tombstone := c.headers()
	for _, header := range record.Headers {
		if header.Name == tombstone {
			return len(record.Data) == 0
		}
	}
	return false
}

// SetCompaction starts or changes the color's compaction, or ends it for nil.
func (l *Log) SetCompaction(ctx context.Context, policy *Compaction) error {
	current, err := l.Labels(ctx)
	if err != nil {
		return err
	}
	for {
		labels := Labels{}
		if policy != nil {
			labels = policy.Labels()
		}
		for name, value := range current {
			if name != policyLabel {
				labels[name] = value
			}
		}
		if current, err = l.ReplaceLabels(ctx, current, labels); !errors.Is(err, ErrConditionFailed) {
			return err
		}
	}
}

// A TombstoneHorizon says how far a color's tombstones may have been removed. It changes before each such removal.
type TombstoneHorizon struct {
	Below   SeqNum
	Version uint64
}

// HasOvertaken reports whether a reader may have missed a deletion. It got before, read from start on, and then got h.
func (h TombstoneHorizon) HasOvertaken(before TombstoneHorizon, start SeqNum) bool {
	return h != before && (start < h.Below || h.Version <= before.Version)
}

// TombstoneHorizon returns the color's current horizon.
func (l *Log) TombstoneHorizon(ctx context.Context) (TombstoneHorizon, error) {
	labels, err := l.Labels(ctx)
	text, found := labels[horizonLabel]
	if !found {
		return TombstoneHorizon{}, err
	}
	before, after, _ := strings.Cut(text, "@")
	below, belowErr := ParseSeqNum(before)
	version, versionErr := strconv.ParseUint(after, 10, 64)
	if belowErr != nil || versionErr != nil {
		return TombstoneHorizon{}, newError(ErrInvalid, "invalid label %s=%q: leave it to the nodes", horizonLabel, text)
	}
	return TombstoneHorizon{below, version}, nil
}
