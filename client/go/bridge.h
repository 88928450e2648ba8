// The C library's functions in the forms that cgo needs.

#include <flexlog.h>

// These take bytes as `char *`. For a `void *`, cgo inspects the whole allocation around the bytes, and panics if that
// holds a Go pointer, as a struct with an array and a slice does.

static inline void batch_add(flexlog_batch *batch, const char *data, size_t size) {
    flexlog_batch_add(batch, data, size);
}

static inline void batch_tag(flexlog_batch *batch, const char *tag, size_t size) {
    flexlog_batch_tag(batch, tag, size);
}

static inline void batch_header(flexlog_batch *batch, const char *name, size_t length, const char *value, size_t size) {
    flexlog_batch_header(batch, name, length, value, size);
}

static inline void batch_if_last(flexlog_batch *batch, const char *tag, size_t size, uint64_t last) {
    flexlog_batch_if_last(batch, tag, size, last);
}

static inline flexlog_call *read_next(flexlog_log *log, const char *tag, size_t size, uint64_t from) {
    return flexlog_read_next(log, tag, size, from);
}

static inline flexlog_call *read_prev(flexlog_log *log, const char *tag, size_t size, uint64_t upto) {
    return flexlog_read_prev(log, tag, size, upto);
}

// Go reports each trim as an error itself.
static inline flexlog_call *subscribe(flexlog_log *log, const char *tag, size_t size, uint64_t from) {
    return flexlog_subscribe_skipping(log, tag, size, from);
}

static inline flexlog_call *trim_tag(flexlog_log *log, const char *tag, size_t size, uint64_t upto, bool forget) {
    return flexlog_trim_tag(log, tag, size, upto, forget);
}

static inline flexlog_call *set_aux(flexlog_log *log, uint64_t number, const char *data, size_t size) {
    return flexlog_set_aux(log, number, data, size);
}

// These join the steps of a pipelined append, since each call from Go has a cost.

typedef struct {
    flexlog_call *call;
    // Otherwise the call waits under backpressure, or has failed.
    bool is_submitted;
} submission;

static inline submission submission_of(flexlog_call *call) {
    return (submission){call, flexlog_poll(call, NULL, NULL)->status == FLEXLOG_SUBMITTED};
}

static inline submission submit_data(flexlog_log *log, const char *data, size_t size) {
    return submission_of(flexlog_submit_data(log, data, size));
}

static inline submission submit_and_free(flexlog_log *log, flexlog_batch *batch) {
    flexlog_call *call = flexlog_submit(log, batch);
    flexlog_batch_free(batch);
    return submission_of(call);
}

// If the append has succeeded, frees its call and returns its number. Otherwise returns 0.
static inline uint64_t take_number(flexlog_call *call) {
    const flexlog_result *result = flexlog_poll(call, NULL, NULL);
    if (result->status != FLEXLOG_OK) {
        return 0;
    }
    uint64_t number = result->number;
    flexlog_call_free(call);
    return number;
}
