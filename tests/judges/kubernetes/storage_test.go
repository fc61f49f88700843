// Package kubernetes judges a server with the tests that Kubernetes has for its storage layer.
package kubernetes

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/grpclog"
	"k8s.io/apiserver/pkg/features"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
	featuregatetesting "k8s.io/component-base/featuregate/testing"
)

func TestStorage(t *testing.T) {
	// gRPC would log each attempt to reach a member that is still starting.
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, os.Stderr))
	// By default, the watch cache hides a missing progress notification by reading from the server.
	featuregatetesting.SetFeatureGateDuringTest(t, utilfeature.DefaultFeatureGate, features.ConsistentListFromCacheSkipTimeoutFallback, true)

	for _, test := range storageTests {
		t.Run(test.title(), func(t *testing.T) {
			if !test.runsAlone {
				t.Parallel()
			}
			if test.withoutFeature != "" {
				featuregatetesting.SetFeatureGateDuringTest(t, utilfeature.DefaultFeatureGate, test.withoutFeature, false)
			}
			t.Cleanup(func() { assert.False(t, t.Skipped(), "a test that does not run belongs in leftOut") })
			test.run(newFixture(t, test))
		})
	}
}

// A new release of Kubernetes may add tests, which must not go unnoticed.
func TestEachTestIsRunOrLeftOut(t *testing.T) {
	run := map[string]bool{}
	for _, test := range storageTests {
		run[test.name] = true
	}

	accounted := slices.AppendSeq(slices.Collect(maps.Keys(run)), maps.Keys(leftOut))
	assert.ElementsMatch(t, upstreamTests(t), accounted, "list A is Kubernetes'; list B is storageTests and leftOut")

	fmt.Printf("%d of Kubernetes' tests run, in %d variants\n", len(run), len(storageTests))
	for _, name := range slices.Sorted(maps.Keys(leftOut)) {
		fmt.Printf("left out: %s: %s\n", name, leftOut[name])
	}
}

// upstreamTests finds the exported functions named Run* in the source of Kubernetes' package and of those below it.
func upstreamTests(t *testing.T) (names []string) {
	const eachFile = "{{range .GoFiles}}{{$.Dir}}/{{.}}\n{{end}}"
	files, err := exec.Command("go", "list", "-find", "-f", eachFile, "k8s.io/apiserver/pkg/storage/testing/...").Output()
	require.NoError(t, err)

	for path := range strings.Lines(string(files)) {
		file, err := parser.ParseFile(token.NewFileSet(), strings.TrimSpace(path), nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for _, declaration := range file.Decls {
			function, ok := declaration.(*ast.FuncDecl)
			if ok && function.Recv == nil && strings.HasPrefix(function.Name.Name, "Run") {
				names = append(names, function.Name.Name)
			}
		}
	}
	return names
}
