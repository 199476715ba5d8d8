// A Lambda function that does what the message says. It uses version 1 of the AWS SDK, which
// ignores AWS_ENDPOINT_URL.
package main

import (
	"context"
	"errors"
	"os"
	"strconv"

	"github.com/aws/aws-lambda-go/events"
	"github.com/aws/aws-lambda-go/lambda"
	"github.com/aws/aws-sdk-go/aws"
	"github.com/aws/aws-sdk-go/aws/session"
	"github.com/aws/aws-sdk-go/service/apigatewaymanagementapi"
	"github.com/aws/aws-sdk-go/service/dynamodb"
)

// The linker sets it.
var greeting string

func handle(ctx context.Context, event events.APIGatewayWebsocketProxyRequest) (events.APIGatewayProxyResponse, error) {
	response := events.APIGatewayProxyResponse{StatusCode: 200, Body: greeting}
	sdk := session.Must(session.NewSession())
	request := event.RequestContext
	var err error
	switch event.Body {
	case "post":
		err = post(sdk, "https://"+request.DomainName+"/"+request.Stage, request.ConnectionID)
	case "post to Amazon":
		err = post(sdk, "https://"+request.APIID+".execute-api.us-east-1.amazonaws.com/"+request.Stage, request.ConnectionID)
	case "tables":
		_, err = dynamodb.New(sdk).ListTables(nil)
	case "pid":
		response.Body = strconv.Itoa(os.Getpid())
	case "throw":
		err = errors.New("out of cheese")
	case "panic":
		panic("out of bread")
	case "exit":
		os.Exit(7)
	}
	return response, err
}

func post(sdk *session.Session, endpoint string, connection string) error {
	client := apigatewaymanagementapi.New(sdk, aws.NewConfig().WithEndpoint(endpoint))
	_, err := client.PostToConnection(&apigatewaymanagementapi.PostToConnectionInput{
		ConnectionId: &connection,
		Data:         []byte("posted"),
	})
	return err
}

func main() {
	lambda.Start(handle)
}
