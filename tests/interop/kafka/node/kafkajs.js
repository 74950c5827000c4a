// kafkajs.
const { Kafka, CompressionTypes, CompressionCodecs, ConfigResourceTypes } = require('kafkajs')
const { brokers, tls, sasl, token, input, terminated, run } = require('./program')
CompressionCodecs[CompressionTypes.Snappy] = require('kafkajs-snappy')

const retry = { retries: 100, maxRetryTime: 1000 }
const login = { ssl: tls, sasl: sasl && { ...sasl, oauthBearerProvider: async () => ({ value: await token() }) }, reauthenticationThreshold: 1000 }
const kafka = new Kafka({ brokers, retry, ...login, connectionTimeout: 10000, logCreator: () => entry => console.error(JSON.stringify(entry.log)) })

async function produce(topic, codec, mode) {
  const compression = { none: CompressionTypes.None, gzip: CompressionTypes.GZIP, snappy: CompressionTypes.Snappy }[codec]
  const producer = kafka.producer({ idempotent: mode === 'idempotent', retry })
  await producer.connect()
  for await (const batch of input()) {
    await producer.send({ topic, compression, messages: batch.map(message => ({ ...message, headers: { h: ['1', '2'] } })) })
  }
  await producer.disconnect()
}

async function consume(topics, groupId) {
  const consumer = kafka.consumer({ groupId, heartbeatInterval: 500, maxWaitTimeInMs: 500, retry: { retries: 5 } })
  await consumer.connect()
  await consumer.subscribe({ topics: topics.split(','), fromBeginning: true })
  await consumer.run({
    eachMessage: async ({ partition, message: { key, value, headers } }) =>
      console.log([partition, headers.h.map(header => `h=${header}`), key, value].join('|')),
  })
  await terminated()
  await consumer.disconnect()
}

async function admin(name) {
  const client = kafka.admin()
  await client.connect()
  await client.createTopics({ topics: [{ topic: `${name}-new`, numPartitions: 2 }] })
  await client.createPartitions({ topicPartitions: [{ topic: `${name}-kept`, count: 2 }] })
  await client.deleteTopics({ topics: [`${name}-old`] })
  const resources = [{ type: ConfigResourceTypes.TOPIC, name: `${name}-kept`, configNames: ['retention.ms'] }]
  const configs = (await client.describeConfigs({ resources })).resources[0].configEntries
  console.log(JSON.stringify([await client.listTopics(), configs, await client.listGroups()]))
  await client.deleteGroups([`${name}-idle`])
}

run({ produce, consume, admin })
