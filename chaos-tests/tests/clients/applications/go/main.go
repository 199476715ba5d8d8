// A chat like those that are published in Go: a table of connections, and a broadcast that posts to each. Nothing may be
// missing in the types of AWS that parse the events, so an unknown field is an error.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"sync"

	"github.com/aws/aws-lambda-go/events"
	"github.com/aws/aws-lambda-go/lambda"
	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/apigatewaymanagementapi"
	gateway "github.com/aws/aws-sdk-go-v2/service/apigatewaymanagementapi/types"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
)

type chat struct {
	config aws.Config
	db     *dynamodb.Client
	table  *string
}

func (chat *chat) handle(
	ctx context.Context, request events.APIGatewayWebsocketProxyRequest,
) (events.APIGatewayProxyResponse, error) {
	var err error
	connection := request.RequestContext
	switch connection.EventType {
	case "CONNECT":
		_, err = chat.db.PutItem(ctx, &dynamodb.PutItemInput{TableName: chat.table, Item: key(connection.ConnectionID)})
	case "DISCONNECT":
		err = chat.remove(ctx, connection.ConnectionID)
	default:
		err = chat.broadcast(ctx, request)
	}
	return events.APIGatewayProxyResponse{StatusCode: http.StatusOK}, err
}

func (chat *chat) broadcast(ctx context.Context, request events.APIGatewayWebsocketProxyRequest) error {
	var message struct{ Data string }
	if err := json.Unmarshal([]byte(request.Body), &message); err != nil {
		return err
	}
	endpoint := fmt.Sprintf("https://%s/%s", request.RequestContext.DomainName, request.RequestContext.Stage)
	api := apigatewaymanagementapi.NewFromConfig(chat.config, func(options *apigatewaymanagementapi.Options) {
		options.BaseEndpoint = &endpoint
	})
	connections, err := chat.db.Scan(ctx, &dynamodb.ScanInput{TableName: chat.table})
	if err != nil {
		return err
	}
	for _, item := range connections.Items {
		var id string
		if value, ok := item["connectionId"].(*types.AttributeValueMemberS); ok {
			id = value.Value
		}
		_, err := api.PostToConnection(ctx, &apigatewaymanagementapi.PostToConnectionInput{
			ConnectionId: &id, Data: []byte(message.Data),
		})
		var gone *gateway.GoneException
		if errors.As(err, &gone) {
			err = chat.remove(ctx, id)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (chat *chat) remove(ctx context.Context, id string) error {
	_, err := chat.db.DeleteItem(ctx, &dynamodb.DeleteItemInput{TableName: chat.table, Key: key(id)})
	return err
}

func key(id string) map[string]types.AttributeValue {
	return map[string]types.AttributeValue{"connectionId": &types.AttributeValueMemberS{Value: id}}
}

func main() {
	config, err := config.LoadDefaultConfig(context.Background())
	if err != nil {
		panic(err)
	}
	chat := chat{config, dynamodb.NewFromConfig(config), aws.String(os.Getenv("TABLE_NAME"))}
	serve(lambda.NewHandlerWithOptions(chat.handle, lambda.WithDisallowUnknownFields(true)))
}

// serve calls the function by Lambda's Invoke API, on the port that it prints. Like one instance of Lambda's own runtime,
// it runs one invocation at a time: the handler reuses its buffer.
func serve(function lambda.Handler) {
	var turn sync.Mutex
	invoke := func(response http.ResponseWriter, request *http.Request) {
		event, err := io.ReadAll(request.Body)
		if err != nil {
			return
		}
		turn.Lock()
		defer turn.Unlock()
		answer, err := function.Invoke(request.Context(), event)
		if err != nil {
			response.Header().Set("X-Amz-Function-Error", "Unhandled")
			answer, _ = json.Marshal(map[string]string{"errorMessage": err.Error()})
		}
		response.Write(answer)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	panic(http.Serve(listener, http.HandlerFunc(invoke)))
}
