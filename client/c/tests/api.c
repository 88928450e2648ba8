// Tests what only C can do to the library: NULL, fork, signals, callbacks, and freeing in any order. The Go package's
// tests cover the requests themselves. The argument is the address of a node.

#define _POSIX_C_SOURCE 200809L

#include <flexlog.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(condition) check((condition), __LINE__, #condition)
// Waits for a call's result, which must have this status and a known outcome, and frees the call with its buffers.
#define EXPECT(status, call) expect((status), "", (call), __LINE__)
// The same for an error whose message has these words.
#define REFUSED(status, words, call) expect((status), (words), (call), __LINE__)

// Programs that were compiled against an earlier header rely on these.
_Static_assert(FLEXLOG_PROGRESS == 6 && FLEXLOG_INTERNAL == -12, "statuses keep their values");
_Static_assert(sizeof(void *) != 8 || (offsetof(flexlog_result, log) == 80 && sizeof(flexlog_tag) == 16),
               "a result grows only at its end, and a tag not at all");

static const char *address;

static void check(bool holds, int line, const char *what) {
    if (!holds) {
        fprintf(stderr, "api.c:%d: FAILED: %s\n", line, what);
        exit(1);
    }
}

static flexlog_result expect(flexlog_status status, const char *words, flexlog_call *call, int line) {
    flexlog_result result = *flexlog_wait(call, 60000);
    if (result.status != status || !strstr(result.message, words)) {
        fprintf(stderr, "got the status %d: %s\n", result.status, result.message);
        check(false, line, "another result was expected");
    }
    check(!result.outcome_unknown, line, "the outcome is known");
    flexlog_call_free(call);
    return result;
}

static flexlog_client *connect_client(void) {
    return EXPECT(FLEXLOG_OK, flexlog_connect(address, NULL)).client;
}

static flexlog_log *color(flexlog_client *client, const char *name) {
    return EXPECT(FLEXLOG_OK, flexlog_color(client, name, NULL)).log;
}

// Skips a subscription's progress.
static const flexlog_result *next_event(flexlog_call *subscription, int64_t timeout_ms) {
    const flexlog_result *result;
    do {
        result = flexlog_wait(subscription, timeout_ms);
    } while (result->status == FLEXLOG_PROGRESS);
    return result;
}

static void invalid_options_are_named(void) {
    REFUSED(FLEXLOG_INVALID, "'addresses'", flexlog_connect(NULL, NULL));
    REFUSED(FLEXLOG_INVALID, "'tokn'", flexlog_connect(address, (const char *[]){"tokn", "x", NULL}));
    REFUSED(FLEXLOG_INVALID, "'token'", flexlog_connect(address, (const char *[]){"token", NULL}));
    REFUSED(FLEXLOG_INVALID, "'5s'", flexlog_connect(address, (const char *[]){"append_timeout_ms", "5s", NULL}));
    flexlog_client *client = connect_client();
    REFUSED(FLEXLOG_INVALID, "'no'", flexlog_color(client, "a", (const char *[]){"create", "no", NULL}));
    REFUSED(FLEXLOG_NO_SUCH_COLOR, "none", flexlog_color(client, "none", (const char *[]){"create", "false", NULL}));
    flexlog_close(client);
}

static void null_and_negative_arguments_are_errors(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "arguments");
    REFUSED(FLEXLOG_INVALID, "'call'", NULL);
    REFUSED(FLEXLOG_INVALID, "'client'", flexlog_color(NULL, "a", NULL));
    REFUSED(FLEXLOG_INVALID, "'name'", flexlog_color(client, NULL, NULL));
    REFUSED(FLEXLOG_INVALID, "'log'", flexlog_tail(NULL));
    REFUSED(FLEXLOG_INVALID, "'data'", flexlog_append(log, NULL, 1));
    REFUSED(FLEXLOG_INVALID, "negative", flexlog_append(log, "a", (size_t)-1));
    REFUSED(FLEXLOG_INVALID, "'tag'", flexlog_subscribe(log, NULL, 1, 0));
    REFUSED(FLEXLOG_INVALID, "'tag'", flexlog_trim_tag(log, NULL, 0, 1, false));
    REFUSED(FLEXLOG_INVALID, "'batch'", flexlog_submit(log, NULL));
    REFUSED(FLEXLOG_INVALID, "'batches'", flexlog_append_atomic(client, &log, NULL, 1));
    REFUSED(FLEXLOG_INVALID, "'batches[i]'", flexlog_append_atomic(client, &log, (flexlog_batch *[]){NULL}, 1));
    flexlog_batch_add(NULL, "a", 1);
    flexlog_batch_free(NULL);
    flexlog_log_free(NULL);
    flexlog_close(NULL);

    flexlog_batch *batch = flexlog_batch_new();
    flexlog_batch_add(batch, NULL, 0);
    flexlog_batch_if_last(batch, "ann", 3, 0);
    REFUSED(FLEXLOG_INVALID, "condition", flexlog_append_atomic(client, &log, &batch, 1));
    flexlog_batch_free(batch);

    batch = flexlog_batch_new();
    flexlog_batch_tag(batch, "ann", 3);
    flexlog_batch_add(batch, "a", 1);
    REFUSED(FLEXLOG_INVALID, "no record to tag", flexlog_append_batch(log, batch));
    flexlog_batch_free(batch);

    batch = flexlog_batch_new();
    flexlog_batch_add(batch, "a", 1);
    flexlog_batch_if_last(batch, NULL, 0, 0);
    REFUSED(FLEXLOG_INVALID, "'tag'", flexlog_append_batch(log, batch));
    flexlog_batch_free(batch);

    EXPECT(FLEXLOG_NOT_FOUND, flexlog_read_next(log, NULL, 0, 0));
    flexlog_log_free(log);
    flexlog_close(client);
}

static void a_null_value_differs_from_an_empty_one(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "headers");
    flexlog_batch *batch = flexlog_batch_new();
    flexlog_batch_add(batch, "a", 1);
    flexlog_batch_header(batch, "k", 1, NULL, 0);
    flexlog_batch_header(batch, "k", 1, "", 0);
    flexlog_call *read = flexlog_read(log, EXPECT(FLEXLOG_OK, flexlog_append_batch(log, batch)).number);
    const flexlog_result *record = flexlog_wait(read, FLEXLOG_FOREVER);
    CHECK(record->header_count == 2 && record->headers[1].name_size == 1 && record->headers[1].name[0] == 'k');
    CHECK(record->headers[0].value == NULL && record->headers[1].value != NULL && record->headers[1].value_size == 0);
    flexlog_call_free(read);
    flexlog_batch_header(batch, "k", 1, NULL, 1);
    REFUSED(FLEXLOG_INVALID, "'value'", flexlog_append_batch(log, batch));
    flexlog_batch_free(batch);
    flexlog_log_free(log);
    flexlog_close(client);
}

static void a_subscription_that_has_lost_records_fails_unless_it_skips(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "lost");
    flexlog_batch *batch = flexlog_batch_new();
    for (uint64_t time_ns = 1; time_ns <= 2; time_ns++) {
        flexlog_batch_add(batch, "a", 1);
        flexlog_batch_tag(batch, "t", 1);
        flexlog_batch_time(batch, time_ns);
    }
    uint64_t first = EXPECT(FLEXLOG_OK, flexlog_append_batch(log, batch)).number;
    flexlog_batch_free(batch);
    EXPECT(FLEXLOG_OK, flexlog_trim_tag(log, "t", 1, first, false));
    flexlog_call *calls[] = {
        flexlog_subscribe(log, "t", 1, first),
        flexlog_subscribe(log, "t", 1, 0),
        flexlog_subscribe_skipping(log, "t", 1, first),
    };
    for (int i = 0; i < 3; i++) {
        CHECK(flexlog_wait(calls[i], FLEXLOG_FOREVER)->status == FLEXLOG_TRIMMED);
        const flexlog_result *next;
        do {
            next = flexlog_wait(calls[i], FLEXLOG_FOREVER);
        } while (next->status == FLEXLOG_PROGRESS);
        CHECK(i == 0 ? next->status == FLEXLOG_FAILED : next->status == FLEXLOG_OK && next->time_ns == 2);
        flexlog_call_free(calls[i]);
    }
    flexlog_log_free(log);
    flexlog_close(client);
}

static void every_log_hides_an_abort_marker_and_outlives_its_origin(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "transactions");
    flexlog_log *committed = flexlog_log_committed(log);
    flexlog_batch *batch = flexlog_batch_new();
    flexlog_batch_add(batch, "a", 1);
    flexlog_batch_add(batch, "", 0);
    flexlog_batch_header(batch, "kafka.txn", 9, "0 abort", 7);
    uint64_t first = EXPECT(FLEXLOG_OK, flexlog_append_batch(log, batch)).number;
    flexlog_batch_free(batch);
    EXPECT(FLEXLOG_HOLE, flexlog_read(log, first + 1));
    flexlog_log *uncommitted = flexlog_log_uncommitted(log);
    EXPECT(FLEXLOG_HOLE, flexlog_read(uncommitted, first + 1));
    flexlog_log_free(uncommitted);
    flexlog_log_free(log);
    EXPECT(FLEXLOG_HOLE, flexlog_read(committed, first + 1));
    CHECK(EXPECT(FLEXLOG_OK, flexlog_read_prev(committed, NULL, 0, UINT64_MAX)).number == first);
    CHECK(flexlog_log_committed(NULL) == NULL);
    flexlog_log_free(committed);
    flexlog_close(client);
}

static void the_labels_of_a_conflict_can_be_expected(void) {
    flexlog_client *client = connect_client();
    REFUSED(FLEXLOG_INVALID, "NAME=VALUE", flexlog_color(client, "labeled", (const char *[]){"label", "a", NULL}));
    const char *options[] = {"label", "a=b=c", NULL};
    flexlog_log *log = EXPECT(FLEXLOG_OK, flexlog_color(client, "labeled", options)).log;
    REFUSED(FLEXLOG_INVALID, "label 'a'", flexlog_replace_labels(log, NULL, (const char *[]){"a", NULL}));
    flexlog_call *replace = flexlog_replace_labels(log, NULL, NULL);
    const flexlog_result *conflict = flexlog_wait(replace, FLEXLOG_FOREVER);
    CHECK(conflict->status == FLEXLOG_CONDITION_FAILED && conflict->label_count == 1 && !conflict->labels[2]);
    CHECK(strcmp(conflict->labels[0], "a") == 0 && strcmp(conflict->labels[1], "b=c") == 0);
    EXPECT(FLEXLOG_OK, flexlog_replace_labels(log, conflict->labels, NULL));
    flexlog_call_free(replace);
    CHECK(EXPECT(FLEXLOG_OK, flexlog_labels(log)).label_count == 0);
    flexlog_log_free(log);
    flexlog_close(client);
}

static void a_new_color_can_be_compacted(void) {
    flexlog_client *client = connect_client();
    REFUSED(FLEXLOG_INVALID, "key_header", flexlog_color(client, "table", (const char *[]){"compaction", "on", NULL}));
    const char *options[] = {"compaction", "key_header=id", NULL};
    flexlog_log *log = EXPECT(FLEXLOG_OK, flexlog_color(client, "table", options)).log;
    flexlog_call *call = flexlog_labels(log);
    const flexlog_result *found = flexlog_wait(call, FLEXLOG_FOREVER);
    CHECK(found->label_count == 1 && strstr(found->labels[1], "key_header=id,"));
    flexlog_call_free(call);
    flexlog_log_free(log);
    flexlog_close(client);
}

static void post(void *semaphore) {
    sem_post(semaphore);
}

static void a_call_outlasts_a_timeout_and_wakes_its_poller(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "polled");
    flexlog_call *subscription = flexlog_subscribe(log, NULL, 0, 0);
    CHECK(next_event(subscription, 0)->status == FLEXLOG_PENDING);
    CHECK(next_event(subscription, 20)->status == FLEXLOG_PENDING);

    sem_t woken;
    sem_init(&woken, 0, 0);
    flexlog_call *append = NULL;
    const flexlog_result *result;
    while ((result = flexlog_poll(subscription, post, &woken))->status != FLEXLOG_OK) {
        CHECK(result->status > 0);
        if (result->status == FLEXLOG_PENDING) {
            append = append ? append : flexlog_append(log, "tea", 3);
            CHECK(sem_wait(&woken) == 0);
        }
    }
    CHECK(result->size == 3 && memcmp(result->data, "tea", 3) == 0 && result->time_ns > 0);
    CHECK(flexlog_wait(append, FLEXLOG_FOREVER)->number == result->number);
    CHECK(EXPECT(FLEXLOG_OK, append).number == result->number);
    flexlog_call_free(subscription);
    sem_destroy(&woken);
    flexlog_log_free(log);
    flexlog_close(client);
}

static void handles_are_freed_in_any_order(void) {
    flexlog_call_free(flexlog_connect(address, NULL));
    flexlog_client *client = connect_client();
    flexlog_call_free(flexlog_color(client, "freed", NULL));
    flexlog_log *log = color(client, "freed");
    flexlog_call *subscription = flexlog_subscribe(log, "none", 4, 0);
    flexlog_call_free(flexlog_tail(log));
    flexlog_call_free(flexlog_append(log, "abandoned", 9));
    flexlog_call *append = flexlog_append(log, "kept", 4);
    flexlog_close(client);

    REFUSED(FLEXLOG_CLOSED, "changed nothing", flexlog_append(log, "late", 4));
    EXPECT(FLEXLOG_CLOSED, flexlog_trim(log, 1));
    EXPECT(FLEXLOG_CLOSED, flexlog_trim_tag(log, "ann", 3, 1, false));
    EXPECT(FLEXLOG_CLOSED, flexlog_set_aux(log, 1, "late", 4));
    REFUSED(FLEXLOG_CLOSED, "connect again", flexlog_tail(log));
    flexlog_log_free(log);
    CHECK(next_event(subscription, FLEXLOG_FOREVER)->status == FLEXLOG_CLOSED);
    EXPECT(FLEXLOG_CLOSED, subscription);
    CHECK(FLEXLOG_COUNTER(EXPECT(FLEXLOG_OK, append).number) == 1);
}

// If the library's thread accepted the signal, its default action would end the process.
static void signals_go_to_the_programs_threads(void) {
    flexlog_client *client = connect_client();
    sigset_t set, previous;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR1);
    CHECK(pthread_sigmask(SIG_BLOCK, &set, &previous) == 0 && !sigismember(&previous, SIGUSR1));
    CHECK(kill(getpid(), SIGUSR1) == 0);
    flexlog_log_free(color(client, "signals"));
    int received;
    CHECK(sigwait(&set, &received) == 0 && received == SIGUSR1);
    flexlog_close(client);
}

// The child ends by `exec`, so that valgrind does not count what it must leak.
static void join_child(pid_t child) {
    if (child == 0) {
        execlp("true", "true", (char *)NULL);
        CHECK(!"exec failed");
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

static void a_child_cannot_use_its_parents_handles(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "forked");
    flexlog_call *append = flexlog_append(log, "parent", 6);
    pid_t child = fork();
    if (child == 0) {
        REFUSED(FLEXLOG_FORKED, "fork", append);
        REFUSED(FLEXLOG_FORKED, "fork", flexlog_append(log, "child", 5));
        REFUSED(FLEXLOG_FORKED, "fork", flexlog_color(client, "forked", NULL));
        CHECK(flexlog_shutdown(client, FLEXLOG_FOREVER));
        flexlog_log_free(log);
        flexlog_close(client);
    }
    join_child(child);
    uint64_t number = EXPECT(FLEXLOG_OK, append).number;
    CHECK(EXPECT(FLEXLOG_OK, flexlog_append(log, "parent", 6)).number == number + 1);
    flexlog_log_free(log);
    flexlog_close(client);

    child = fork();
    if (child == 0) {
        client = connect_client();
        CHECK(EXPECT(FLEXLOG_OK, flexlog_append(color(client, "forked"), "child", 5)).number == number + 2);
    }
    join_child(child);
}

static atomic_bool has_forked_all;

// Uses the resolver too.
static flexlog_client *connect_by_name(void) {
    char name[32];
    snprintf(name, sizeof name, "localhost%s", strrchr(address, ':'));
    return EXPECT(FLEXLOG_OK, flexlog_connect(name, NULL)).client;
}

static void *connect_and_append(void *log) {
    while (!has_forked_all) {
        flexlog_close(connect_by_name());
        EXPECT(FLEXLOG_OK, flexlog_append(log, "parent", 6));
    }
    return NULL;
}

static void a_child_connects_whatever_its_parents_threads_do(void) {
    flexlog_client *client = connect_client();
    flexlog_log *log = color(client, "busy");
    pthread_t threads[3];
    for (int i = 0; i < 3; i++) {
        CHECK(pthread_create(&threads[i], NULL, connect_and_append, log) == 0);
    }
    for (uint32_t i = 0; i < 20; i++) {
        pid_t child = fork();
        if (child == 0) {
            alarm(60);
            flexlog_close(client);
            client = connect_by_name();
            flexlog_call *append = flexlog_submit_data(color(client, "children"), "child", 5);
            CHECK(flexlog_wait(append, FLEXLOG_FOREVER)->status == FLEXLOG_SUBMITTED);
            CHECK(flexlog_shutdown(client, 60000));
            CHECK(FLEXLOG_COUNTER(EXPECT(FLEXLOG_OK, append).number) == i);
        }
        join_child(child);
    }
    has_forked_all = true;
    for (int i = 0; i < 3; i++) {
        CHECK(pthread_join(threads[i], NULL) == 0);
    }
    flexlog_log_free(log);
    flexlog_close(client);
}

int main(int argc, char **argv) {
    CHECK(argc == 2);
    address = argv[1];
    invalid_options_are_named();
    null_and_negative_arguments_are_errors();
    a_null_value_differs_from_an_empty_one();
    a_subscription_that_has_lost_records_fails_unless_it_skips();
    every_log_hides_an_abort_marker_and_outlives_its_origin();
    the_labels_of_a_conflict_can_be_expected();
    a_new_color_can_be_compacted();
    a_call_outlasts_a_timeout_and_wakes_its_poller();
    handles_are_freed_in_any_order();
    signals_go_to_the_programs_threads();
    a_child_cannot_use_its_parents_handles();
    a_child_connects_whatever_its_parents_threads_do();
    puts(flexlog_version());
    return 0;
}
