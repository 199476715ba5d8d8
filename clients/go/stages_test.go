package posthorn_test

import (
	"os"
	"path/filepath"
	"testing"

	"posthorn"
	"posthorn/posthorntest"
)

func TestAClientConnectsToTheHubOfAnyStage(t *testing.T) {
	file := filepath.Join(t.TempDir(), "apis.yaml")
	apis := "apis: { shop: { stages: { blue: { clients: [hub] }, green: { clients: [hub] } } } }"
	succeeds(t, os.WriteFile(file, []byte(apis), 0o600))
	cluster := posthorntest.Start(t, posthorntest.Options{APIFile: file, Stage: "green"})
	cluster.Nodes[0].Connect("ann")
	equal(t, value(cluster.Broker().Publish(t.Context(), posthorn.User("ann"), 1))(t).Accepted, 1)
}
