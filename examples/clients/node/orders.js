import { on, once } from 'node:events';
import { setImmediate } from 'node:timers/promises';
import kafkajs from 'kafkajs';
import rhea from 'rhea';

const kafka = new kafkajs.Kafka({ brokers: ['127.0.0.1:9092'], logLevel: kafkajs.logLevel.WARN });
const topic = 'node-orders';
const items = ['apples', 'pears', 'plums'];

async function produce() {
  const producer = kafka.producer({ createPartitioner: kafkajs.Partitioners.DefaultPartitioner });
  await producer.connect();
  await producer.send({ topic, messages: items.map(value => ({ value })) });
  await producer.disconnect();
  console.log(`produced ${items.length} orders`);
}

async function readStream() {
  const consumer = kafka.consumer({ groupId: 'billing', maxWaitTimeInMs: 500 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await new Promise((resolve, reject) => {
    let billed = 0;
    const eachMessage = async ({ message }) => {
      console.log(`billed ${message.value}`);
      if (++billed === items.length) resolve();
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect(); // commits the offsets of the handled records
}

async function workOnQueue() {
  const connection = rhea.connect({ host: '127.0.0.1', port: 5672 });
  const worker = connection.open_receiver({ source: topic, autoaccept: false, credit_window: 10 });
  let shipped = 0;
  for await (const [{ message, delivery }] of on(worker, 'message')) {
    const item = message.body.content.toString();
    if (item === 'pears' && !message.delivery_count) {
      console.log(`failed to ship ${item}`);
      delivery.modified({ delivery_failed: true });
    } else {
      console.log(`shipped ${item}`);
      delivery.accept();
      shipped++;
    }
    await setImmediate(); // sends this outcome by itself
    if (shipped === items.length) break;
  }
  connection.close();
  await once(connection, 'connection_close');
}

await produce();
await readStream();
await workOnQueue();
