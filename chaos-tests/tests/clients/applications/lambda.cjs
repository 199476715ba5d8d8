// Serves a function by Lambda's Invoke API on the port that the process prints.
const http = require('node:http')
const AWS = require('aws-sdk')

AWS.config.dynamodb = { endpoint: process.env.AWS_ENDPOINT_URL_DYNAMODB }

exports.serve = (handler) => {
  const server = http.createServer(async (request, response) => {
    const chunks = await request.toArray()
    try {
      response.end(JSON.stringify((await handler(JSON.parse(Buffer.concat(chunks)))) ?? null))
    } catch (error) {
      console.error(error)
      response.setHeader('x-amz-function-error', 'Unhandled')
      response.end(JSON.stringify({ errorMessage: error.message, errorType: error.name }))
    }
  })
  server.listen(0, '127.0.0.1', () => console.log(server.address().port))
}
