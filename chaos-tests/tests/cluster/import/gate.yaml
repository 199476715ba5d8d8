# An API without routes. gate-routes.yaml adds one.
Outputs:
  Id:
    Export:
      Name: !Sub ${AWS::StackName}:id
    Value: !GetAtt Gate.ApiId
Resources:
  Gate:
    Type: AWS::ApiGatewayV2::Api
    Properties:
      ProtocolType: WEBSOCKET
      RouteSelectionExpression: $request.body.op
  Only:
    Type: AWS::ApiGatewayV2::Stage
    Properties:
      ApiId: !Ref Gate
      StageName: $default
