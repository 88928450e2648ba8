package flexlog

// #include <flexlog.h>
import "C"

import (
	"errors"
	"fmt"
)

// The kinds of errors, for [errors.Is].
var (
	// ErrNotFound means that there is no such record or auxiliary value. After Read and ReadNext, the error's Number is
	// the color's tail.
	ErrNotFound = errors.New("not found")
	// ErrHole means that the number will never have a record.
	ErrHole = errors.New("hole")
	// ErrTrimmed means that the records up to and including the error's Number were trimmed.
	ErrTrimmed = errors.New("trimmed")
	// ErrConditionFailed means that nothing was appended, as a condition was false. The error's Number is the tag's
	// last number or the tail that it met, or 0 if none is known.
	ErrConditionFailed = errors.New("condition failed")
	// ErrInvalid means that an argument is invalid or exceeds a limit, or that the request is not supported.
	ErrInvalid = errors.New("invalid argument")
	// ErrNoSuchColor means that the color does not exist, or was deleted.
	ErrNoSuchColor = errors.New("no such color")
	// ErrUnauthenticated means that the token is missing, unknown, revoked or expired.
	ErrUnauthenticated = errors.New("not authenticated")
	// ErrDenied means that the principal lacks a role.
	ErrDenied = errors.New("permission denied")
	// ErrOverLimit means that a limit of the principal, the color, the connection or the cluster is exceeded.
	ErrOverLimit = errors.New("over the limit")
	// ErrFull means that the shard is out of storage, of tag slots, or of space for false conditions.
	ErrFull = errors.New("full")
	// ErrUnavailable means that the cluster is unreachable or busy, or did not answer within the client's timeout.
	ErrUnavailable = errors.New("unavailable")
	// ErrClosed means that the client or the subscription was closed.
	ErrClosed = errors.New("closed")
	// ErrFailed is the kind of all other errors.
	ErrFailed = errors.New("failed")
)

var kinds = map[C.flexlog_status]error{
	C.FLEXLOG_CONDITION_FAILED: ErrConditionFailed,
	C.FLEXLOG_INVALID:          ErrInvalid,
	C.FLEXLOG_NO_SUCH_COLOR:    ErrNoSuchColor,
	C.FLEXLOG_UNAUTHENTICATED:  ErrUnauthenticated,
	C.FLEXLOG_DENIED:           ErrDenied,
	C.FLEXLOG_OVER_LIMIT:       ErrOverLimit,
	C.FLEXLOG_FULL:             ErrFull,
	C.FLEXLOG_UNAVAILABLE:      ErrUnavailable,
	C.FLEXLOG_CLOSED:           ErrClosed,
}

func kindOf(status C.flexlog_status) error {
	if kind, ok := kinds[status]; ok {
		return kind
	}
	return ErrFailed
}

// An Error is the failure of a request.
type Error struct {
	// Kind is one of the Err variables, or the error of the context that ended the request.
	Kind error
	// Message says what failed, and what to do next.
	Message string
	// Retryable reports whether the same request may succeed later, and is safe to repeat.
	Retryable bool
	// OutcomeUnknown reports whether the request may have taken effect, or still may.
	OutcomeUnknown bool
	// Number depends on the kind, and is 0 for most.
	Number SeqNum
}

func (e *Error) Error() string { return e.Message }

// Unwrap returns the error's kind.
func (e *Error) Unwrap() error { return e.Kind }

func newError(kind error, format string, arguments ...any) *Error {
	return &Error{Kind: kind, Message: fmt.Sprintf(format, arguments...)}
}

// interrupted returns the error of a request whose context has ended.
func interrupted(what string, cause error, effect effect) *Error {
	if effect == writes {
		err := newError(cause, "the request to %s may take effect, so check before repeating it: %v", what, cause)
		err.OutcomeUnknown = true
		return err
	}
	err := newError(cause, "cannot %s: %v: try again with a new context", what, cause)
	err.Retryable = true
	return err
}

// recordOf returns the record of a read, or the error that says why there is none.
func (c *color) recordOf(read result, err error) (Record, error) {
	var missing *Error
	number := read.record.Number
	switch {
	case err != nil:
		return Record{}, err
	case read.status == C.FLEXLOG_OK:
		return read.record, nil
	case read.status == C.FLEXLOG_HOLE:
		missing = newError(ErrHole, "%v of color '%s' is a hole: read the next record", number, c.name)
	case read.status == C.FLEXLOG_TRIMMED:
		missing = newError(ErrTrimmed, "color '%s' is trimmed up to %v: continue after it", c.name, number)
	default:
		missing = newError(ErrNotFound, "color '%s' has no such record: read again later, or subscribe", c.name)
	}
	missing.Number = number
	return Record{}, missing
}
