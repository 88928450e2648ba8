package flexlog

// #include <flexlog.h>
import "C"

import (
	"context"
	"strings"
	"unsafe"
)

// Labels are the values of a color's labels by their names: up to 32, of 1 KiB together.
type Labels map[string]string

// ColorWithLabels is like [Client.Color]. The color gets the labels only if it is created.
func (c *Client) ColorWithLabels(ctx context.Context, name string, labels Labels) (*Log, error) {
	var options []string
	for label, value := range labels {
		if strings.Contains(label, "=") {
			return nil, newError(ErrInvalid, "the label name %q has '=': choose another name", label)
		}
		options = append(options, "label", label+"="+value)
	}
	return c.color(ctx, name, writes, options)
}

// Labels returns the color's labels.
func (l *Log) Labels(ctx context.Context) (Labels, error) {
	found, err := l.color.do(ctx, l.color.reading, reads, func(log *C.flexlog_log) *C.flexlog_call {
		return C.flexlog_labels(log)
	})
	return found.labels, err
}

// ReplaceLabels replaces the color's labels if they equal expected. Otherwise it returns the current labels together
// with [ErrConditionFailed].
func (l *Log) ReplaceLabels(ctx context.Context, expected, labels Labels) (current Labels, err error) {
	before, err := expected.texts(l.color.name)
	if err != nil {
		return nil, err
	}
	defer before.free()
	after, err := labels.texts(l.color.name)
	if err != nil {
		return nil, err
	}
	defer after.free()
	met, err := l.color.do(ctx, l.color.changing, writes, func(log *C.flexlog_log) *C.flexlog_call {
		return C.flexlog_replace_labels(log, before.options(), after.options())
	})
	if err != nil {
		return met.labels, err
	}
	return labels, nil
}

func (l Labels) texts(color string) (texts, error) {
	var pairs []string
	for name, value := range l {
		pairs = append(pairs, name, value)
	}
	return newTexts(color, pairs)
}

// labelsOf returns nil for a result that is not about labels.
func labelsOf(polled *C.flexlog_result) Labels {
	if polled.labels == nil {
		return nil
	}
	labels := Labels{}
	for pairs := unsafe.Slice(polled.labels, 2*polled.label_count); len(pairs) > 0; pairs = pairs[2:] {
		labels[C.GoString(pairs[0])] = C.GoString(pairs[1])
	}
	return labels
}
