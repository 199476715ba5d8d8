apis:
  app:
    route_selection_expression: $request.body.action
    routes:
      $connect: { target: integrations/connect{authorization} }
      $disconnect: { target: integrations/disconnect }
      $default: { target: integrations/message{reply} }
    integrations:
      connect:
        integration_type: AWS_PROXY
        integration_uri: arn:aws:apigateway:eu-west-1:lambda:path/2015-03-31/functions/{connect}/invocations
      message:
        integration_type: AWS_PROXY
        integration_uri: arn:aws:apigateway:eu-west-1:lambda:path/2015-03-31/functions/{message}/invocations
      disconnect:
        integration_type: AWS_PROXY
        integration_uri: arn:aws:apigateway:eu-west-1:lambda:path/2015-03-31/functions/{disconnect}/invocations
    authorizers:
      visitors:
        authorizer_type: REQUEST
        authorizer_uri: authorizer-handler
        identity_source: [route.request.querystring.token]
    stages:
      dev: {}
