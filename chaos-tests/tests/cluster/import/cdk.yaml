# In the shape of what `cdk synth` prints for a WebSocketApi with Lambda integrations.
Resources:
  RelayB5A3F7C1:
    Type: AWS::ApiGatewayV2::Api
    Properties:
      Name: Relay
      ProtocolType: WEBSOCKET
      RouteSelectionExpression: $request.body.action
    Metadata:
      aws:cdk:path: RelayStack/Relay/Resource
  RelayconnectRoute8D7E2A90:
    Type: AWS::ApiGatewayV2::Route
    Properties:
      ApiId:
        Ref: RelayB5A3F7C1
      AuthorizationType: AWS_IAM
      RouteKey: $connect
      Target:
        Fn::Join:
          - ""
          - - integrations/
            - Ref: RelayconnectRouteJoinIntegration4C11F2D6
  RelayconnectRouteJoinIntegration4C11F2D6:
    Type: AWS::ApiGatewayV2::Integration
    Properties:
      ApiId:
        Ref: RelayB5A3F7C1
      IntegrationType: AWS_PROXY
      IntegrationUri:
        Fn::Join:
          - ""
          - - "arn:"
            - Ref: AWS::Partition
            - ":apigateway:"
            - Ref: AWS::Region
            - :lambda:path/2015-03-31/functions/
            - Fn::GetAtt:
                - JoinFunction5E0D3B21
                - Arn
            - /invocations
  RelaydefaultRoute1F6A9C33:
    Type: AWS::ApiGatewayV2::Route
    Properties:
      ApiId:
        Ref: RelayB5A3F7C1
      AuthorizationType: NONE
      RouteKey: $default
      RouteResponseSelectionExpression: $default
      Target:
        Fn::Join:
          - ""
          - - integrations/
            - Ref: RelaydefaultRouteMockIntegration7B2E4D58
  RelaydefaultRouteResponse6C5D1E77:
    Type: AWS::ApiGatewayV2::RouteResponse
    Properties:
      ApiId:
        Ref: RelayB5A3F7C1
      RouteId:
        Ref: RelaydefaultRoute1F6A9C33
      RouteResponseKey: $default
  RelaydefaultRouteMockIntegration7B2E4D58:
    Type: AWS::ApiGatewayV2::Integration
    Properties:
      ApiId:
        Ref: RelayB5A3F7C1
      IntegrationType: MOCK
      IntegrationUri: ""
      RequestTemplates:
        application/json: '{"statusCode":200}'
      TemplateSelectionExpression: \$default
  RelayStage2D9B8F14:
    Type: AWS::ApiGatewayV2::Stage
    Properties:
      ApiId:
        Ref: RelayB5A3F7C1
      AutoDeploy: true
      StageName: live
  JoinFunction5E0D3B21:
    Type: AWS::Lambda::Function
    Properties:
      FunctionName:
        Fn::Join:
          - "-"
          - - relay
            - Fn::Select:
                - 1
                - Fn::Split:
                    - /
                    - team/join
      Handler: index.handler
      Runtime: nodejs22.x
  CDKMetadata:
    Type: AWS::CDK::Metadata
    Condition: CDKMetadataAvailable
Conditions:
  CDKMetadataAvailable:
    Fn::Or:
      - Fn::Equals:
          - Ref: AWS::Region
          - eu-west-1
Parameters:
  BootstrapVersion:
    Type: AWS::SSM::Parameter::Value<String>
    Default: /cdk-bootstrap/hnb659fds/version
