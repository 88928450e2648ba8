// The same as worker.py, with kafkajs: worker.js produce|consume BROKERS TOPIC

import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const [role, brokers, topic] = process.argv.slice(2);
const retry = { retries: Number.MAX_SAFE_INTEGER, maxRetryTime: 1000 };
const kafka = new kafkajs.Kafka({ brokers: brokers.split(","), retry, logLevel: kafkajs.logLevel.NOTHING });

if (role === "produce") {
  const createPartitioner = kafkajs.Partitioners.DefaultPartitioner;
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1, createPartitioner, retry });
  await producer.connect();
  for await (const line of createInterface({ input: process.stdin })) {
    const [key, value] = line.split(":");
    await producer.send({ topic, messages: [{ key, value }] });
  }
  await producer.disconnect();
} else {
  const consumer = kafka.consumer({ groupId: topic, sessionTimeout: 10_000, heartbeatInterval: 1000, maxWaitTimeInMs: 500 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ partition, message }) => console.log(`${partition} ${message.offset} ${message.key}:${message.value}`),
  });
}
