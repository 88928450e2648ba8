// The same as worker.py, with kafkajs: worker.js produce|consume|copy BROKERS TOPIC [STEP]

import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const [role, brokers, topic, lastStep] = process.argv.slice(2);
const retry = { retries: Number.MAX_SAFE_INTEGER, maxRetryTime: 1000 };
const kafka = new kafkajs.Kafka({ brokers: brokers.split(","), retry, logLevel: kafkajs.logLevel.NOTHING });
const createPartitioner = kafkajs.Partitioners.DefaultPartitioner;
const group = { groupId: topic, sessionTimeout: 10_000, heartbeatInterval: 1000, maxWaitTimeInMs: 500 };
const TRANSACTION_MS = 30_000;

/**
 * @param {string} step
 * @param {number} count
 */
function passed(step, count) {
  if (count === 4 && step === lastStep) process.kill(process.pid, "SIGKILL");
}

/**
 * @param {import("kafkajs").Producer} producer
 * @param {import("kafkajs").Batch} batch
 * @param {number} count
 */
async function copy(producer, batch, count) {
  if (count % 3 === 0) {
    const aborted = await producer.transaction();
    await aborted.send({ topic: "totals", messages: [{ key: batch.messages[0].key, value: "aborted" }] });
    await aborted.abort();
  }
  const transaction = await producer.transaction();
  const messages = batch.messages.map(({ key, value }) => ({ key, value: `${value}`.toUpperCase() }));
  // One partition at a time: a retry of kafkajs skips a partition whose new leader has answered for another one.
  for (const ofKey of Map.groupBy(messages, ({ key }) => `${key}`).values()) {
    await transaction.send({ topic: "totals", messages: ofKey });
  }
  passed("records", count);
  const partitions = [{ partition: batch.partition, offset: `${BigInt(batch.lastOffset()) + 1n}` }];
  await transaction.sendOffsets({ consumerGroupId: topic, topics: [{ topic, partitions }] });
  passed("offsets", count);
  await transaction.commit();
  passed("commit", count);
}

if (role === "produce") {
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1, createPartitioner, retry });
  await producer.connect();
  for await (const line of createInterface({ input: process.stdin })) {
    const [key, value] = line.split(":");
    await producer.send({ topic, messages: [{ key, value }] });
  }
  await producer.disconnect();
} else if (role === "copy") {
  const options = { idempotent: true, maxInFlightRequests: 1, createPartitioner, retry };
  const producer = kafka.producer({ ...options, transactionalId: topic });
  await producer.connect();
  // The first transaction fences the predecessor, which must happen before the group's offsets are read.
  await (await producer.transaction()).abort();
  const consumer = kafka.consumer(group);
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  let count = 0;
  await consumer.run({
    autoCommit: false,
    eachBatch: async ({ batch }) => {
      /** @param {unknown} error */
      const fail = (error) => {
        console.error(`${error}`);
        process.exit(1);
      };
      const timer = setTimeout(fail, TRANSACTION_MS, "a transaction has timed out");
      await copy(producer, batch, ++count).catch(fail);
      clearTimeout(timer);
    },
  });
} else {
  const consumer = kafka.consumer(group);
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ partition, message }) => console.log(`${partition} ${message.offset} ${message.key}:${message.value}`),
  });
}
