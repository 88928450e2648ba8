// Every function of libflexlog, and every field of a result. `client ADDRESS COLOR` prints `ok`; the checker prepares the color `parcels`.
#include <assert.h>
#include <flexlog.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

static flexlog_call *latest;

// Waits for a result with this status. It is valid until the next call.
static const flexlog_result *expect(int line, flexlog_status status, flexlog_call *call) {
    if (call != latest) flexlog_call_free(latest);
    latest = call;
    const flexlog_result *result;
    do result = flexlog_wait(call, FLEXLOG_FOREVER);
    while (result->status == FLEXLOG_PROGRESS);
    if (result->status != status) {
        fprintf(stderr, "line %d: status %d, not %d: %s\n", line, result->status, status, result->message);
        exit(1);
    }
    return result;
}
#define EXPECT(status, call) expect(__LINE__, FLEXLOG_##status, call)

static bool is(const char *data, size_t size, const char *text) { return size == strlen(text) && !memcmp(data, text, size); }

static void wake(void *pipe) { assert(write(((int *)pipe)[1], "", 1) == 1); }

int main(int argc, char **argv) {
    assert(argc == 3 && strchr(flexlog_version(), '.'));
    const char *timeouts[] = {"connect_timeout_ms", "30000", "request_timeout_ms", "30000", "append_timeout_ms", "60000", NULL};
    const char *existing[] = {"create", "false", NULL}, *labelled[] = {"label", "team=shop", NULL};
    const char *shop[] = {"team", "shop", NULL}, *billing[] = {"team", "billing", NULL};
    EXPECT(INVALID, flexlog_connect(argv[1], shop));
    flexlog_client *client = EXPECT(OK, flexlog_connect(argv[1], timeouts))->client;
    EXPECT(NO_SUCH_COLOR, flexlog_color(client, argv[2], existing));
    flexlog_log *log = EXPECT(OK, flexlog_color(client, argv[2], labelled))->log;
    EXPECT(OK, flexlog_replace_labels(log, shop, billing));
    assert(EXPECT(CONDITION_FAILED, flexlog_replace_labels(log, shop, NULL))->label_count == 1);
    assert(!strcmp(EXPECT(OK, flexlog_labels(log))->labels[1], "billing"));

    uint64_t first = EXPECT(OK, flexlog_append(log, "one", 3))->number;
    assert(FLEXLOG_EPOCH(first) > 0 && FLEXLOG_COUNTER(first + 1) == FLEXLOG_COUNTER(first) + 1);
    flexlog_batch *batch = flexlog_batch_new();
    flexlog_batch_add(batch, "two", 3);
    flexlog_batch_tag(batch, "ann", 3);
    flexlog_batch_tag(batch, "bob", 3);
    flexlog_batch_header(batch, "draft", 5, NULL, 0);
    flexlog_batch_header(batch, "to", 2, "cy", 2);
    EXPECT(SUBMITTED, flexlog_submit(log, batch));
    uint64_t second = EXPECT(OK, latest)->number;
    const flexlog_result *got = EXPECT(OK, flexlog_read(log, second));
    assert(is(got->data, got->size, "two") && got->time_ns > 0 && got->tag_count == 2 && got->header_count == 2);
    assert(is(got->tags[1].data, got->tags[1].size, "bob") && !got->headers[0].value);
    assert(is(got->headers[1].name, got->headers[1].name_size, "to") && is(got->headers[1].value, got->headers[1].value_size, "cy"));

    flexlog_log *logs[] = {EXPECT(OK, flexlog_color(client, "other", NULL))->log, log};
    flexlog_batch *parts[] = {batch, batch};
    uint64_t third = EXPECT(OK, flexlog_append_atomic(client, logs, parts, 2))->numbers[1];
    flexlog_batch_if_last(batch, "ann", 3, third);
    uint64_t fourth = EXPECT(OK, flexlog_append_batch(log, batch))->number;
    got = EXPECT(CONDITION_FAILED, flexlog_append_batch(log, batch));
    assert(got->number == fourth && !got->retryable && !got->outcome_unknown && *got->message);
    flexlog_batch_free(batch);
    batch = flexlog_batch_new();
    flexlog_batch_add(batch, "", 0);
    flexlog_batch_if_tail(batch, EXPECT(OK, flexlog_tail(log))->number);
    uint64_t fifth = EXPECT(OK, flexlog_append_batch(log, batch))->number;
    flexlog_batch_free(batch);

    assert(EXPECT(OK, flexlog_read_next(log, "ann", 3, 0))->number == second);
    assert(EXPECT(OK, flexlog_read_prev(log, NULL, 0, UINT64_MAX))->number == fifth);
    EXPECT(NOT_FOUND, flexlog_aux(log, second));
    EXPECT(OK, flexlog_set_aux(log, second, "aux", 3));
    assert(EXPECT(OK, flexlog_aux(log, second))->size == 3);
    assert(EXPECT(OK, flexlog_subscribe(log, "bob", 3, third))->number == third);
    assert(EXPECT(OK, latest)->number == fourth);
    EXPECT(OK, flexlog_trim_tag(log, "ann", 3, second, false));
    EXPECT(OK, flexlog_trim_tag(log, "bob", 3, fourth, true));
    EXPECT(HOLE, flexlog_read(log, second));

    int ends[2];
    char byte;
    assert(!pipe(ends));
    flexlog_call *trim = flexlog_trim(log, first);
    while (flexlog_poll(trim, wake, ends)->status == FLEXLOG_PENDING) assert(read(ends[0], &byte, 1) == 1);
    assert(EXPECT(OK, trim)->number >= first);
    EXPECT(TRIMMED, flexlog_read(log, first));

    const char *compacted[] = {"compaction", "key_header=id,min_lag_ms=500", NULL};
    flexlog_log *users = EXPECT(OK, flexlog_color(client, "c/users", compacted))->log;
    EXPECT(SUBMITTED, flexlog_submit_data(users, "one", 3));
    EXPECT(OK, latest);
    flexlog_log *parcels = EXPECT(OK, flexlog_color(client, "parcels", existing))->log;
    flexlog_log *committed = flexlog_log_committed(parcels);
    got = EXPECT(OK, flexlog_read_prev(committed, NULL, 0, UINT64_MAX));
    assert(is(got->data, got->size, "milk"));

    if (fork() == 0) {
        latest = NULL;
        EXPECT(FORKED, flexlog_tail(log));
        EXPECT(OK, flexlog_connect(argv[1], NULL));
        _exit(0);
    }
    int status;
    assert(wait(&status) > 0 && status == 0);

    assert(flexlog_shutdown(client, 30000));
    EXPECT(CLOSED, flexlog_tail(log));
    flexlog_close(client);
    flexlog_call_free(latest);
    flexlog_log_free(logs[0]);
    flexlog_log_free(log);
    flexlog_log_free(users);
    flexlog_log_free(parcels);
    flexlog_log_free(committed);
    puts("ok");
}
