# Much of what API Gateway has for WebSocket APIs, and of CloudFormation's functions.
Parameters:
  Environment: { Type: String, Default: prod, AllowedValues: [test, prod] }
  Zone: { Type: String }
Mappings:
  Limits:
    prod: { rate: 100 }
    test: { rate: 1 }
Conditions:
  IsProd: !Equals [!Ref Environment, prod]
  IsTest: !Not [!Condition IsProd]
  HasDomain: !And [!Condition IsProd, !Not [!Equals [!Ref Zone, '']]]
Resources:
  Desk:
    Type: AWS::ApiGatewayV2::Api
    Properties:
      Name: Desk
      ProtocolType: WEBSOCKET
      RouteSelectionExpression: ${request.body.service}/${request.body.action}
      ApiKeySelectionExpression: $request.header.x-api-key
      DisableSchemaValidation: 'false'
      Tags: { team: desk }
  Pages:
    Type: AWS::ApiGatewayV2::Api
    Properties: { Name: Pages, ProtocolType: HTTP }
  PagesRoute:
    Type: AWS::ApiGatewayV2::Route
    Properties: { ApiId: !Ref Pages, RouteKey: GET /pages }
  Guard:
    Type: AWS::ApiGatewayV2::Authorizer
    Properties:
      ApiId: !Ref Desk
      Name: guard
      AuthorizerType: REQUEST
      AuthorizerUri: !Sub
        - arn:aws:apigateway:${AWS::Region}:lambda:path/2015-03-31/functions/${Function}/invocations
        - Function: !GetAtt GuardFunction.Arn
      IdentitySource: [route.request.header.Authorization]
  Connect:
    Type: AWS::ApiGatewayV2::Route
    Properties:
      ApiId: !Ref Desk
      RouteKey: $connect
      ApiKeyRequired: true
      AuthorizationType: CUSTOM
      AuthorizerId: !Ref Guard
      RequestParameters: { route.request.querystring.room: { Required: true } }
  Open:
    Type: AWS::ApiGatewayV2::Route
    Properties:
      ApiId: !Ref Desk
      RouteKey: ticket/open
      ModelSelectionExpression: $request.body.action
      RequestModels: { open: Ticket }
      RouteResponseSelectionExpression: $default
      Target: !Sub integrations/${Tickets}
  OpenResponse:
    Type: AWS::ApiGatewayV2::RouteResponse
    Properties: { ApiId: !Ref Desk, RouteId: !Ref Open, RouteResponseKey: $default }
  Find:
    Type: AWS::ApiGatewayV2::Route
    Properties: { ApiId: !Ref Desk, RouteKey: ticket/find, Target: !Sub 'integrations/${Search}' }
  Purge:
    Type: AWS::ApiGatewayV2::Route
    Condition: IsTest
    Properties: { ApiId: !Ref Desk, RouteKey: ticket/purge, Target: !Sub 'integrations/${Search}' }
  Ticket:
    Type: AWS::ApiGatewayV2::Model
    Properties:
      ApiId: !Ref Desk
      Name: Ticket
      ContentType: application/json
      Schema: { type: object, required: [title], properties: { title: { type: string } } }
  Tickets:
    Type: AWS::ApiGatewayV2::Integration
    Properties:
      ApiId: !Ref Desk
      IntegrationType: AWS
      IntegrationMethod: POST
      CredentialsArn: !GetAtt Role.Arn
      IntegrationUri: !Sub 'arn:aws:apigateway:${AWS::Region}:lambda:path/2015-03-31/functions/${TicketFunction.Arn}/invocations'
      PassthroughBehavior: NEVER
      RequestTemplates:
        $default: |
          #set($title = $input.path('$.title'))
          { "title": "$util.escapeJavaScript($title)", "from": "$context.connectionId" }
      TimeoutInMillis: '5000'
  TicketsDone:
    Type: AWS::ApiGatewayV2::IntegrationResponse
    Properties:
      ApiId: !Ref Desk
      IntegrationId: !Ref Tickets
      IntegrationResponseKey: $default
      ResponseTemplates: { $default: '{ "done": $input.json("$") }' }
  TicketsFailed:
    Type: AWS::ApiGatewayV2::IntegrationResponse
    Properties:
      ApiId: !Ref Desk
      IntegrationId: !Ref Tickets
      IntegrationResponseKey: /.+/
      ResponseTemplates: { $default: '{ "failed": true }' }
  Search:
    Type: AWS::ApiGatewayV2::Integration
    Properties:
      ApiId: !Ref Desk
      IntegrationType: HTTP_PROXY
      IntegrationMethod: POST
      ConnectionType: VPC_LINK
      ConnectionId: abc123
      IntegrationUri: !Join ['', ['http://', !ImportValue search-host, '/${stageVariables.version}/find']]
  Live:
    Type: AWS::ApiGatewayV2::Stage
    Properties:
      ApiId: !Ref Desk
      StageName: !Ref Environment
      StageVariables: { version: 2 }
      DefaultRouteSettings:
        ThrottlingRateLimit: !FindInMap [Limits, !Ref Environment, rate]
        ThrottlingBurstLimit: !If [IsProd, 200, !Ref AWS::NoValue]
      AccessLogSettings:
        DestinationArn: !GetAtt Logs.Arn
        Format: $context.requestId $context.routeKey $context.status
  Domain:
    Type: AWS::ApiGatewayV2::DomainName
    Condition: HasDomain
    Properties:
      DomainName: !Sub desk.${Zone}
      DomainNameConfigurations: [{ CertificateArn: !Ref Certificate }]
  Mapping:
    Type: AWS::ApiGatewayV2::ApiMapping
    Condition: HasDomain
    Properties: { ApiId: !Ref Desk, DomainName: !Ref Domain, Stage: !Ref Live, ApiMappingKey: live }
  GuardFunction: { Type: AWS::Lambda::Function, Properties: { FunctionName: desk-guard } }
  TicketFunction: { Type: AWS::Lambda::Function, Properties: { FunctionName: desk-ticket } }
