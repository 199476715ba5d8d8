// The behaviours of release 0.5 that the variable POSTHORN_LEGACY keeps, so that its programs work unchanged.

package posthorn

import (
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
)

const (
	nullFilters       = "null_filters"
	uncheckedHandlers = "unchecked_handlers"
)

// The libraries for all languages know the same names.
var behaviours = []string{nullFilters, uncheckedHandlers, "ignored_message_headers", "fake_nodes", "eager_calls", "lazy_calls"}

var unknownBehaviour sync.Once

func keeps(behaviour string) bool {
	names := strings.Fields(strings.ReplaceAll(os.Getenv("POSTHORN_LEGACY"), ",", " "))
	for _, name := range names {
		if !slices.Contains(behaviours, name) {
			unknownBehaviour.Do(func() { slog.Warn("posthorn: POSTHORN_LEGACY has an unknown name", "name", name, "known", behaviours) })
		}
	}
	return slices.Contains(names, behaviour)
}
