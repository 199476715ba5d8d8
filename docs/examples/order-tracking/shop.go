// The shop's rules: which user may follow which order, and how a status reaches them.

package main

import (
	"context"
	"log/slog"
	"net/http"
	"slices"

	"posthorn"
)

// This stands for the database that all replicas share. Each order has a group with its name.
var ordersOf = map[string][]string{"ann": {"order-1"}, "ben": {"order-2"}, "cleo": {"order-3"}}

// A Status is a step of an order, such as "packed".
type Status struct {
	Text string `json:"text"`
}

var events = posthorn.Handler{Connect: welcome, MayJoin: mayJoin}

func mayFollow(event posthorn.Event, order string) posthorn.Consent {
	return posthorn.AllowIf(slices.Contains(ordersOf[event.UserID], order))
}

func mayJoin(_ context.Context, event posthorn.Event, group string) (posthorn.Consent, error) {
	if group == "customers" && event.Claims["job"] == "dispatcher" {
		return posthorn.AllowAsObserver, nil
	}
	return mayFollow(event, group), nil
}

func welcome(_ context.Context, event posthorn.Event) (posthorn.Welcome, error) {
	slog.Info("connected", "user", event.UserID)
	if event.Claims["job"] == "dispatcher" {
		return posthorn.Welcome{}, nil
	}
	return posthorn.Welcome{Groups: []string{"customers"}}, nil
}

// warehouseAPI takes statuses from the shop's other systems. It has no login, so customers must not reach it.
func warehouseAPI(broker *posthorn.Client) http.Handler {
	api := http.NewServeMux()
	api.HandleFunc("POST /{order}", func(w http.ResponseWriter, r *http.Request) {
		key := posthorn.Key(r.Header.Get("Idempotency-Key"))
		order, status := posthorn.Group(r.PathValue("order")), Status{Text: r.FormValue("text")}
		_, err := broker.Publish(r.Context(), order, status, key)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
		}
	})
	return api
}
