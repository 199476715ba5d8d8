// Rejects the slips that a node cannot see, or that would make the program panic.

package posthorn

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"sync"

	"google.golang.org/grpc/codes"

	pb "posthorn/posthornv1"
)

// Functions that cannot return an error leave these marks in a request. In a stream, the node rejects them.
const (
	emptyFilter = "(the filter is empty"
	zeroVersion = "the version is 0"
)

func mistake(message string) *Error {
	return &Error{Code: codes.InvalidArgument, Message: message}
}

func nilContext() *Error { return mistake("the context is nil") }

func checkRequest(request any) error {
	if selects, ok := request.(interface{ GetAudience() *pb.Audience }); ok && selects.GetAudience().GetFilter() == emptyFilter {
		return mistake("the filter is empty: to select all connections, do not call Where")
	}
	publish, _ := request.(*pb.PublishRequest)
	if publish.GetWriter() == zeroVersion {
		return mistake("the version must be at least 1")
	}
	if publish.GetVersion() != 0 && publish.GetKey() == "" {
		return mistake("only a value can have a version")
	}
	return nil
}

var emptyError sync.Once

// jsonOf warns of an error without exported fields, which travels as an empty object.
func jsonOf(value any) (string, error) {
	text, err := json.Marshal(value)
	if _, isError := value.(error); isError && string(text) == "{}" {
		emptyError.Do(func() { slog.Warn("posthorn: sent an error as {}: send its text", "type", fmt.Sprintf("%T", value)) })
	}
	return string(text), err
}
