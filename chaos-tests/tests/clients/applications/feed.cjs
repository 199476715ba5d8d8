// A GraphQL API with subscriptions, which `aws-lambda-graphql` runs behind API Gateway.
const { DynamoDB } = require('aws-sdk')
const {
  createDynamoDBEventProcessor,
  createWsHandler,
  DynamoDBConnectionManager,
  DynamoDBSubscriptionManager,
  PubSub,
} = require('aws-lambda-graphql')
const { buildSchema } = require('graphql')
const { serve } = require('./lambda.cjs')

const schema = buildSchema(`
  type Query { topics: [String!]! }
  type Mutation { say(text: String!): String! }
  type Subscription { said: String! }
`)
const subscriptionManager = new DynamoDBSubscriptionManager()
const connectionManager = new DynamoDBConnectionManager({ subscriptions: subscriptionManager })
const options = { connectionManager, schema, subscriptionManager }

// On AWS, a stream of DynamoDB brings events to their processor.
const processEvents = createDynamoDBEventProcessor(options)
const publish = (event) =>
  processEvents({ Records: [{ eventName: 'INSERT', dynamodb: { NewImage: DynamoDB.Converter.marshall(event) } }] })
const pubSub = new PubSub({ eventStore: { publish } })

schema.getMutationType().getFields().say.resolve = async (_, { text }) => {
  await pubSub.publish('said', { text })
  return text
}
const said = schema.getSubscriptionType().getFields().said
said.resolve = ({ text }) => text
said.subscribe = pubSub.subscribe('said')

serve(createWsHandler(options))
