// Input and argument handling for both Node.js clients. ../driver/clients.py describes the subcommands.
const [subcommand, servers, ...args] = process.argv.slice(2)

exports.brokers = servers.split(',')

// Yields the messages read so far, one partition at a time. @platformatic/kafka retries a failed request as a whole
// at the leader of its first partition, which never succeeds once the others have another leader.
exports.input = async function* () {
  let rest = ''
  for await (const chunk of process.stdin) {
    const lines = (rest + chunk).split('\n')
    rest = lines.pop()
    const messages = lines.map(line => line.split('|')).map(([key, value]) => ({ key, value, partition: key.slice(1) % 3 }))
    yield* [0, 1, 2].map(partition => messages.filter(message => message.partition === partition)).filter(batch => batch.length > 0)
  }
}

exports.terminated = () => new Promise(resolve => process.once('SIGTERM', resolve))

exports.run = subcommands =>
  subcommands[subcommand](...args).then(
    () => process.exit(0),
    error => {
      console.error(require('util').inspect(error, { depth: 6 }))
      console.error(error.message)
      process.exit(1)
    },
  )
