// Two clients of `graphql-ws`. Each subscribes to a room; the first one then speaks in both. Prints what the API said.
const { createClient } = require('graphql-ws')
const WebSocket = require('ws')

const connect = () => createClient({ url: process.argv[2], webSocketImpl: WebSocket, lazy: false, retryAttempts: 0 })
const clients = [connect(), connect()]
const subscriptions = ['tea', 'coffee'].map((room, index) =>
  clients[index].iterate({ query: 'subscription ($room: String!) { said(room: $room) }', variables: { room } })
)

async function main() {
  const results = []
  const next = async (subscription) => results.push((await subscription.next()).value)
  const ask = async (request) => {
    for await (const result of clients[0].iterate(request)) results.push(result)
  }
  for (const subscription of subscriptions) await next(subscription)
  await ask({ query: '{ rooms }' })
  for (const room of ['tea', 'coffee']) {
    const query = 'mutation ($room: String!, $text: String!) { say(room: $room, text: $text) }'
    await ask({ query, variables: { room, text: `${room}, please` } })
  }
  for (const subscription of subscriptions) await next(subscription)
  for (const client of clients) await client.dispose()
  console.log(JSON.stringify(results.map(({ data, errors }) => errors ?? data)))
}

main()
