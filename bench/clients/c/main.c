// The C worker of `bench clients`. Its arguments are an address and a color.

#define _POSIX_C_SOURCE 200809L

#include <flexlog.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static double now_us(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

static const flexlog_result *next(flexlog_call *call) {
    const flexlog_result *result = flexlog_wait(call, FLEXLOG_FOREVER);
    if (result->status < 0) {
        fprintf(stderr, "%s\n", result->message);
        exit(1);
    }
    return result;
}

static void finish(flexlog_call *call) {
    next(call);
    flexlog_call_free(call);
}

static int ascending(const void *left, const void *right) {
    double a = *(const double *)left, b = *(const double *)right;
    return (a > b) - (a < b);
}

static double median_latency_us(flexlog_log *log, const char *payload, size_t size, size_t count) {
    double *latencies = calloc(count, sizeof *latencies);
    for (size_t i = 0; i < count; i++) {
        double start = now_us();
        finish(flexlog_append(log, payload, size));
        latencies[i] = now_us() - start;
    }
    qsort(latencies, count, sizeof *latencies, ascending);
    double median = latencies[count / 2];
    free(latencies);
    return median;
}

static double pipelined_per_s(flexlog_log *log, const char *payload, size_t size, size_t count, size_t outstanding) {
    flexlog_call **window = calloc(outstanding, sizeof *window);
    size_t finished = 0;
    double start = now_us();
    for (size_t i = 0; i < count; i++) {
        // Each record gets a batch of its own, so that its payload is copied as in the other clients.
        flexlog_batch *batch = flexlog_batch_new();
        flexlog_batch_add(batch, payload, size);
        window[i % outstanding] = flexlog_submit(log, batch);
        flexlog_batch_free(batch);
        next(window[i % outstanding]);
        if (i + 1 - finished == outstanding) {
            finish(window[finished++ % outstanding]);
        }
    }
    while (finished < count) {
        finish(window[finished++ % outstanding]);
    }
    free(window);
    return count * 1e6 / (now_us() - start);
}

int main(int argc, char **argv) {
    if (argc != 3) {
        fprintf(stderr, "usage: %s ADDRESS COLOR\n", argv[0]);
        return 2;
    }
    flexlog_client *client = next(flexlog_connect(argv[1], NULL))->client;
    flexlog_log *log = next(flexlog_color(client, argv[2], NULL))->log;
    setvbuf(stdout, NULL, _IOLBF, 0);
    puts("ready c");
    size_t size, lone, pipelined, outstanding;
    while (scanf(" [%zu,%zu,%zu,%zu]", &size, &lone, &pipelined, &outstanding) == 4) {
        char *payload = memset(malloc(size + 1), 'x', size);
        double p50_us = median_latency_us(log, payload, size, lone);
        double per_s = pipelined_per_s(log, payload, size, pipelined, outstanding);
        printf("{\"p50_us\":%f,\"per_s\":%f}\n", p50_us, per_s);
        free(payload);
    }
    return 0;
}
