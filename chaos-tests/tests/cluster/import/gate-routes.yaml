# A route without a route response, for the API of gate.yaml.
Resources:
  Vote:
    Type: AWS::ApiGatewayV2::Route
    Properties:
      ApiId: !ImportValue gate:id
      RouteKey: vote
      RouteResponseSelectionExpression: $default
      Target: !Join [/, [integrations, !Ref Count]]
  Count:
    Type: AWS::ApiGatewayV2::Integration
    Properties:
      ApiId: !ImportValue gate:id
      IntegrationType: AWS_PROXY
      IntegrationUri: count-votes
