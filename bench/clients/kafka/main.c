/* The client of `bench kafka` on three nodes. It does one job with librdkafka, and prints what that cost as JSON.
 *
 *   client PID,PID,PID BROKERS JOB TOPIC PARTITIONS RECORDS SIZE [SETTING=VALUE...]
 *
 * The processes are the servers. A SIZE of 0 stands for JSON of about 400 bytes. */

#define _GNU_SOURCE
#include <poll.h>
#include <rdkafka.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { NODES = 3, TIMEOUT_MS = 120000, BATCH = 1000, COMMIT_MS = 100, JSON_BYTES = 512, POOL_BYTES = 16 << 20 };

struct usage {
    double seconds, server_seconds, loopback_bytes;
};

static clockid_t servers[NODES];
static char *brokers, *name, **settings, error[512];
static int partitions, is_transactional;
static long records, size, in_flight;

static void require(int holds, const char *otherwise) {
    if (!holds) {
        fprintf(stderr, "the Kafka client has failed on the topic '%s': %s\n", name, otherwise);
        exit(1);
    }
}

static void check(rd_kafka_resp_err_t code) {
    if (code) require(0, rd_kafka_err2str(code));
}

static void check_call(rd_kafka_error_t *failure) {
    if (failure) require(0, rd_kafka_error_string(failure));
}

static double seconds(clockid_t clock) {
    struct timespec time;
    require(!clock_gettime(clock, &time), "a node has ended");
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* A process's clock counts nanoseconds, and includes its threads that have ended. */
static struct usage since(struct usage start) {
    struct usage now = {seconds(CLOCK_MONOTONIC), 0, 0};
    for (int node = 0; node < NODES; node++) now.server_seconds += seconds(servers[node]);
    char line[512];
    FILE *devices = fopen("/proc/net/dev", "r");
    require(devices != NULL, "cannot open /proc/net/dev");
    while (fgets(line, sizeof line, devices)) sscanf(line, " lo: %lf", &now.loopback_bytes);
    fclose(devices);
    return (struct usage){now.seconds - start.seconds, now.server_seconds - start.server_seconds,
                          now.loopback_bytes - start.loopback_bytes};
}

static struct usage begin(void) { return since((struct usage){0}); }

static void on_delivery(rd_kafka_t *client, const rd_kafka_message_t *message, void *context) {
    (void)client, (void)context;
    check(message->err);
    in_flight--;
}

static void set(rd_kafka_conf_t *conf, const char *setting, const char *value) {
    require(!rd_kafka_conf_set(conf, setting, value, error, sizeof error), error);
}

static rd_kafka_t *new_client(rd_kafka_type_t type) {
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    set(conf, "bootstrap.servers", brokers);
    set(conf, "log_level", "2");
    set(conf, "enable.sparse.connections", "false");
    /* By default a consumer with a full queue pauses for a second. */
    set(conf, "fetch.queue.backoff.ms", "1");
    for (char **setting = settings; *setting; setting++) {
        char key[100], value[100];
        require(sscanf(*setting, "%99[^=]=%99s", key, value) == 2, "a setting is not NAME=VALUE");
        set(conf, key, value);
        is_transactional |= !strcmp(key, "transactional.id");
    }
    rd_kafka_conf_set_dr_msg_cb(conf, on_delivery);
    rd_kafka_t *client = rd_kafka_new(type, conf, error, sizeof error);
    require(client != NULL, error);
    if (is_transactional) {
        check_call(rd_kafka_init_transactions(client, TIMEOUT_MS));
        check_call(rd_kafka_begin_transaction(client));
    }
    return client;
}

/* Waits until all records are acknowledged. A transactional producer commits them, and begins again. */
static void complete(rd_kafka_t *client) {
    while (in_flight) rd_kafka_poll(client, 100);
    if (!is_transactional) return;
    check_call(rd_kafka_commit_transaction(client, TIMEOUT_MS));
    check_call(rd_kafka_begin_transaction(client));
}

static void submit(rd_kafka_t *client, rd_kafka_topic_t *topic, int partition, char *value, size_t length) {
    while (rd_kafka_produce(topic, partition, 0, value, length, NULL, 0, NULL)) {
        if (rd_kafka_last_error() != RD_KAFKA_RESP_ERR__QUEUE_FULL) check(rd_kafka_last_error());
        rd_kafka_poll(client, 100);
    }
    in_flight++;
}

/* Produces one record to each partition, and returns the seconds until all are complete. */
static double round_trip(rd_kafka_t *client, rd_kafka_topic_t *topic) {
    static char value[1024];
    double start = seconds(CLOCK_MONOTONIC);
    for (int partition = 0; partition < partitions; partition++) submit(client, topic, partition, value, sizeof value);
    complete(client);
    return seconds(CLOCK_MONOTONIC) - start;
}

/* `random` is never seeded, so every run has the same values. */
static void write_value(char *value, long index) {
    static const char *events[] = {"page_view", "add_to_cart", "checkout", "search"}, *countries[] = {"DE", "US", "JP"};
    for (long at = 0; at < size; at++) value[at] = (char)(random() >> 8);
    if (size) return;
    snprintf(value, JSON_BYTES,
             "{\"id\":\"%08lx%08lx%08lx%08lx\",\"time\":%ld,\"event\":\"%s\",\"user\":{\"id\":%ld,\"country\":\"%s\","
             "\"session\":\"%08lx%08lx\"},\"url\":\"https://shop.example/products/%ld?source=newsletter\","
             "\"browser\":\"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/%ld.0.0.0 "
             "Safari/537.36\",\"cents\":%ld,\"currency\":\"EUR\",\"duration_ms\":%ld}",
             random(), random(), random(), random(), 1700000000000 + 7 * index, events[random() % 4],
             random() % 1000000, countries[random() % 3], random(), random(), random() % 10000, 120 + random() % 10,
             random() % 100000, random() % 3000);
}

/* A first record in each partition is not measured. The pool of values is far larger than a batch. */
static struct usage produce(void) {
    static char pool[POOL_BYTES];
    long stride = size ? size : JSON_BYTES, values = POOL_BYTES / stride;
    for (long index = 0; index < values; index++) write_value(pool + index * stride, index);
    rd_kafka_t *client = new_client(RD_KAFKA_PRODUCER);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, name, NULL);
    round_trip(client, topic);
    struct usage start = begin();
    double committed = start.seconds;
    for (long index = 0; index < records; index++) {
        char *value = pool + index % values * stride;
        submit(client, topic, index % partitions, value, size ? (size_t)size : strlen(value));
        if (index % BATCH) continue;
        rd_kafka_poll(client, 0);
        if (is_transactional && seconds(CLOCK_MONOTONIC) - committed >= COMMIT_MS / 1e3) {
            committed = seconds(CLOCK_MONOTONIC);
            check(rd_kafka_flush(client, TIMEOUT_MS));
            complete(client);
        }
    }
    check(rd_kafka_flush(client, TIMEOUT_MS));
    complete(client);
    return since(start);
}

/* Starts to fetch all partitions from offset 0, once their leaders have answered. */
static rd_kafka_queue_t *subscribe(struct usage *start) {
    rd_kafka_t *client = new_client(RD_KAFKA_CONSUMER);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, name, NULL);
    rd_kafka_queue_t *queue = rd_kafka_queue_new(client);
    for (int partition = 0; partition < partitions; partition++) {
        int64_t low, high;
        check(rd_kafka_query_watermark_offsets(client, name, partition, &low, &high, TIMEOUT_MS));
    }
    *start = begin();
    for (int partition = 0; partition < partitions; partition++) {
        require(!rd_kafka_consume_start_queue(topic, partition, 0, queue), "cannot start to consume");
    }
    return queue;
}

static void on_record(rd_kafka_message_t *message, void *missing) {
    check(message->err);
    --*(long *)missing;
}

static void receive(rd_kafka_queue_t *queue, long missing) {
    double deadline = seconds(CLOCK_MONOTONIC) + TIMEOUT_MS / 1000;
    while (missing > 0) {
        rd_kafka_consume_callback_queue(queue, 100, on_record, &missing);
        require(seconds(CLOCK_MONOTONIC) < deadline, "records are missing");
    }
    require(missing == 0, "it has more records than were produced");
}

static struct usage consume(void) {
    struct usage start;
    receive(subscribe(&start), records + partitions);
    return since(start);
}

static int ascending(const void *left, const void *right) {
    double difference = *(const double *)left - *(const double *)right;
    return (difference > 0) - (difference < 0);
}

/* A percentile of the time until a lone record is complete, and with a `queue` also consumed. */
static struct usage latency(rd_kafka_queue_t *queue, int pause_ms, int percent) {
    rd_kafka_t *client = new_client(RD_KAFKA_PRODUCER);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, name, NULL);
    double *times = calloc(records, sizeof *times);
    require(times != NULL, "out of memory");
    for (long index = 0; index < records; index++) {
        poll(NULL, 0, pause_ms);
        double start = seconds(CLOCK_MONOTONIC);
        round_trip(client, topic);
        if (queue) receive(queue, partitions);
        times[index] = seconds(CLOCK_MONOTONIC) - start;
    }
    qsort(times, records, sizeof *times, ascending);
    return (struct usage){.seconds = times[records * percent / 100]};
}

static int has_input(int timeout_ms) { return poll(&(struct pollfd){.events = POLLIN}, 1, timeout_ms); }

/* The longest round trip from `ready` until 200 rounds after a line of input. */
static struct usage longest_pause(void) {
    rd_kafka_t *client = new_client(RD_KAFKA_PRODUCER);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, name, NULL);
    for (int round = 0; round < 200; round++) round_trip(client, topic);
    puts("ready");
    struct usage longest = {0};
    for (int left = 200; left > 0; left -= has_input(0)) {
        double time = round_trip(client, topic);
        if (time > longest.seconds) longest.seconds = time;
    }
    return longest;
}

/* The line may arrive in pieces, and its writer fails if this process exits before the last. */
static void read_line(void) {
    for (int byte = 0; byte != '\n' && byte != EOF;) byte = getchar();
}

/* A round trip every 100 ms, from `ready` until a line of input. */
static void keep_pace(void) {
    rd_kafka_t *client = new_client(RD_KAFKA_PRODUCER);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, name, NULL);
    round_trip(client, topic);
    puts("ready");
    for (int left_ms = 0; !has_input(left_ms > 0 ? left_ms : 0);) {
        left_ms = COMMIT_MS - (int)(round_trip(client, topic) * 1e3);
    }
    read_line();
}

/* The cost of what others do from `ready` until a line of input. */
static struct usage observe(void) {
    struct usage start = begin();
    puts("ready");
    read_line();
    return since(start);
}

/* Creates or deletes the topic, once all brokers are listed. */
static struct usage administer(int creates) {
    rd_kafka_t *client = new_client(RD_KAFKA_PRODUCER);
    for (int listed = 0, waited = 0; listed < NODES; waited += 10) {
        const struct rd_kafka_metadata *metadata;
        require(waited < TIMEOUT_MS, "a broker is not listed");
        check(rd_kafka_metadata(client, 0, NULL, &metadata, TIMEOUT_MS));
        listed = metadata->broker_cnt;
        rd_kafka_metadata_destroy(metadata);
        poll(NULL, 0, 10);
    }
    rd_kafka_queue_t *queue = rd_kafka_queue_new(client);
    struct usage start = begin();
    if (creates) {
        rd_kafka_NewTopic_t *topic = rd_kafka_NewTopic_new(name, partitions, NODES, error, sizeof error);
        rd_kafka_CreateTopics(client, &topic, 1, NULL, queue);
    } else {
        rd_kafka_DeleteTopic_t *topic = rd_kafka_DeleteTopic_new(name);
        rd_kafka_DeleteTopics(client, &topic, 1, NULL, queue);
    }
    rd_kafka_event_t *event = rd_kafka_queue_poll(queue, -1);
    check(rd_kafka_event_error(event));
    size_t count;
    check(rd_kafka_topic_result_error(creates ? *rd_kafka_CreateTopics_result_topics(event, &count)
                                              : *rd_kafka_DeleteTopics_result_topics(event, &count)));
    return since(start);
}

int main(int argc, char **argv) {
    int pids[NODES];
    if (argc < 8 || sscanf(argv[1], "%d,%d,%d", pids, pids + 1, pids + 2) != NODES) {
        fputs("usage: client PID,PID,PID BROKERS JOB TOPIC PARTITIONS RECORDS SIZE [SETTING=VALUE...]\n", stderr);
        return 2;
    }
    const char *job = argv[3];
    brokers = argv[2];
    name = argv[4];
    partitions = atoi(argv[5]);
    records = atol(argv[6]);
    size = atol(argv[7]);
    settings = argv + 8;
    for (int node = 0; node < NODES; node++) require(!clock_getcpuclockid(pids[node], servers + node), "a node has ended");
    setlinebuf(stdout);

    struct usage used = {0};
    if (!strcmp(job, "create")) used = administer(1);
    else if (!strcmp(job, "delete")) used = administer(0);
    else if (!strcmp(job, "produce")) used = produce();
    else if (!strcmp(job, "consume")) used = consume();
    else if (!strcmp(job, "lone")) used = latency(NULL, 4, 50);
    else if (!strcmp(job, "p99")) used = latency(NULL, 1, 99);
    else if (!strcmp(job, "repeat")) used = latency(NULL, 0, 50);
    else if (!strcmp(job, "paced")) keep_pace();
    else if (!strcmp(job, "end-to-end")) used = latency(subscribe(&used), 4, 50);
    else if (!strcmp(job, "pause")) used = longest_pause();
    else if (!strcmp(job, "observe")) used = observe();
    else require(0, "unknown job");
    printf("{\"seconds\":%.9f,\"server_seconds\":%.9f,\"loopback_bytes\":%.0f}\n", used.seconds, used.server_seconds,
           used.loopback_bytes);
    /* The library's threads still run. */
    _Exit(0);
}
