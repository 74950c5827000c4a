// @platformatic/kafka.
const { Admin, ConfigResourceTypes, Consumer, Producer } = require('@platformatic/kafka')
const { brokers, tls, sasl, token, input, terminated, run } = require('./program')

const login = { ...(tls && { tls }), ...(sasl && { sasl: token ? { mechanism: sasl.mechanism, token } : sasl }) }
const base = { clientId: 'platformatic', bootstrapBrokers: brokers, retries: 100, retryDelay: 300, ...login }

async function produce(topic, compression, mode) {
  const producer = new Producer({ ...base, compression, idempotent: mode === 'idempotent' })
  const headers = new Map(['1', '2'].map(value => [Buffer.from('h'), Buffer.from(value)]))
  const message = ({ key, value, partition }) => ({ topic, partition, key: Buffer.from(key), value: Buffer.from(value), headers })
  for await (const batch of input()) {
    await producer.send({ messages: batch.map(message) })
  }
  await producer.close()
}

async function consume(topics, groupId) {
  const consumer = new Consumer({ ...base, groupId, retries: 10, sessionTimeout: 10000, heartbeatInterval: 500, maxWaitTime: 500 })
  const stream = await consumer.consume({ topics: topics.split(','), mode: 'committed', fallbackMode: 'earliest', autocommit: 500 })
  stream.on('data', ({ partition, headers, key, value }) =>
    console.log([partition, [...headers].map(header => header.join('=')), key, value].join('|')),
  )
  await Promise.race([terminated(), new Promise((_, reject) => stream.on('error', reject))])
  await consumer.close(true)
}

async function admin(name) {
  const client = new Admin(base)
  await client.createTopics({ topics: [`${name}-new`], partitions: 2, replicas: 3 })
  await client.createPartitions({ topics: [{ name: `${name}-kept`, count: 2, assignments: null }] })
  await client.deleteTopics({ topics: [`${name}-old`] })
  const resources = [{ resourceType: ConfigResourceTypes.TOPIC, resourceName: `${name}-kept`, configurationKeys: ['retention.ms'] }]
  const [{ configs }] = await client.describeConfigs({ resources })
  console.log(JSON.stringify([await client.listTopics(), configs, [...(await client.listGroups()).keys()]]))
  await client.deleteGroups({ groups: [`${name}-idle`] })
}

run({ produce, consume, admin })
