// Creates two topics, and twice produces to them and consumes them in a group: group.js MAJOR_VERSION BROKERS

import assert from "node:assert/strict";

const [version, brokers] = process.argv.slice(2);
/** @type {typeof import("platformatic-2")} */
const kafka = await import(`platformatic-${version}`);
const options = { clientId: "shop", bootstrapBrokers: brokers.split(",") };
const topics = ["bills", "carts"];
const partitions = 3;

const admin = new kafka.Admin(options);
await admin.createTopics({ topics, partitions, replicas: 3 });
await admin.close();

// The second consumer must resume at the commits of the first.
for (const round of [1, 2]) {
  const messages = topics.flatMap((topic) =>
    Array.from({ length: 30 }, (_, index) => ({ topic, partition: index % partitions, value: `${topic}-${round}-${index}` })),
  );
  const producer = new kafka.Producer({ ...options, idempotent: round === 2, serializers: kafka.stringSerializers });
  await producer.send({ messages });
  await producer.close();

  const consumer = new kafka.Consumer({ ...options, groupId: "shop", maxWaitTime: 500, deserializers: kafka.stringDeserializers });
  const stream = await consumer.consume({ topics, mode: "committed", fallbackMode: "earliest", autocommit: false });
  const received = [];
  for await (const message of stream) {
    received.push({ topic: message.topic, partition: message.partition, value: message.value });
    await message.commit();
    if (received.length === messages.length) break;
  }
  await consumer.close(true);

  received.sort((a, b) => a.topic.localeCompare(b.topic) || a.partition - b.partition);
  messages.sort((a, b) => a.topic.localeCompare(b.topic) || a.partition - b.partition);
  assert.deepEqual(received, messages);
}
