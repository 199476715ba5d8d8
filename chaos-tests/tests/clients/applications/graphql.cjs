// A GraphQL API with subscriptions, which `graphql-lambda-subscriptions` runs behind API Gateway.
const { DynamoDB } = require('aws-sdk')
const { buildSchema } = require('graphql')
const { makeServer, subscribe } = require('graphql-lambda-subscriptions')
const { serve } = require('./lambda.cjs')

const schema = buildSchema(`
  type Query { rooms: [String!]! }
  type Mutation { say(room: String!, text: String!): String! }
  type Subscription { said(room: String!): String! }
`)
schema.getQueryType().getFields().rooms.resolve = () => ['tea', 'coffee']
schema.getMutationType().getFields().say.resolve = async (_, { room, text }, { publish }) => {
  await publish({ topic: 'said', payload: { room, text } })
  return text
}
const said = schema.getSubscriptionType().getFields().said
said.resolve = ({ payload }) => payload.text
said.subscribe = subscribe('said', {
  filter: (_, { room }) => ({ room }),
  // Tells the subscriber that it is subscribed.
  onAfterSubscribe: (_, { room }, { publish }) => publish({ topic: 'said', payload: { room, text: 'somebody joins' } }),
})

const onError = (error) => console.error(`graphql: ${error.message}`)
serve(makeServer({ dynamodb: new DynamoDB(), schema, onError }).webSocketHandler)
