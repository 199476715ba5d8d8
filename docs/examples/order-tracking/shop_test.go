// Tests the shop against a real node, which serves apis.yaml.

package main

import (
	"net/http/httptest"
	"testing"

	"posthorn/posthorntest"
)

func TestOnlyItsCustomerFollowsAnOrder(t *testing.T) {
	cluster := posthorntest.Start(t, posthorntest.Options{APIFile: "apis.yaml"})
	cluster.Serve(events)
	ann, ben := cluster.Connect("ann"), cluster.Connect("ben")

	ann.Join("order-1")
	if ben.TryJoin("order-1") == nil {
		t.Error("ben can follow ann's order")
	}
	request := httptest.NewRequest("POST", "/order-1?text=packed", nil)
	warehouseAPI(cluster.Broker()).ServeHTTP(httptest.NewRecorder(), request)
	ann.Expect(Status{Text: "packed"})
}

func TestOnlyDispatchersSeeWhoIsOnline(t *testing.T) {
	cluster := posthorntest.Start(t, posthorntest.Options{APIFile: "apis.yaml"})
	cluster.Serve(events)
	ann, ben := cluster.Connect("ann"), cluster.Connect("ben")
	dora := cluster.Connect("dora", posthorntest.Claims{"job": "dispatcher"})

	dora.Join("customers")
	dora.ExpectOnline("customers", "ann", "ben")
	ben.Close()
	dora.ExpectOnline("customers", "ann")
	if ann.TryJoin("customers") == nil || ann.Online("customers") != nil {
		t.Error("ann can see other customers")
	}
}
