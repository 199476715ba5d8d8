// Programs of release 0.5 get that release's results: by default, or with a name in POSTHORN_LEGACY.

package posthorn_test

import (
	"context"
	"errors"
	"testing"

	"posthorn"
)

var unusedRoute = posthorn.Routes{"$connect": func(context.Context, posthorn.Event) (any, error) { return nil, nil }}

func TestAnUnusedRouteBesideConnectAndAnErrorAsDataWork(t *testing.T) {
	welcome := func(context.Context, posthorn.Event) (posthorn.Welcome, error) { return posthorn.Welcome{}, nil }
	cluster := shop(t, posthorn.Handler{Connect: welcome, Routes: unusedRoute})
	cluster.Nodes[0].Connect("ann")
	equal(t, value(cluster.Broker().Publish(t.Context(), posthorn.User("ann"), errors.New("failed")))(t).Accepted, 1)
}

func TestTheVariableKeepsEmptyFiltersAndUncheckedHandlers(t *testing.T) {
	t.Setenv("POSTHORN_LEGACY", "null_filters, unchecked_handlers")
	cluster := shop(t, posthorn.Handler{Routes: unusedRoute})
	cluster.Nodes[0].Connect("ann")
	ann := posthorn.User("ann")
	equal(t, value(cluster.Broker().Publish(t.Context(), ann.Where(""), 1))(t).Accepted, 1)
	equal(t, value(cluster.Broker().Publish(t.Context(), ann.Where("false").Where(""), 1))(t).Accepted, 0)
}
