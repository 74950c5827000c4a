// Input and argument handling for both Node.js clients. ../clients.py describes the subcommands.
const [subcommand, servers, ...args] = process.argv.slice(2)

exports.brokers = servers.split(',')

const login = JSON.parse(process.env.LOGIN ?? '{}')
const read = file => file && require('fs').readFileSync(file, 'utf8')
exports.tls = login.ca && { ca: read(login.ca), cert: read(login.certificate), key: read(login.key) }
exports.sasl = login.mechanism && { mechanism: login.mechanism, username: login.user, password: login.password }
exports.token = login.token_file && (async () => read(login.token_file))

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
