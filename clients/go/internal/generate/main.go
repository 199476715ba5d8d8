// Generates the package posthornv1 from the public .proto files, without protoc.
//
// go.mod pins the compiler and both plugins, so every machine generates the same text.
package main

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"path"
	"path/filepath"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/pluginpb"
)

// Folders, relative to the module.
const (
	protoFolder = "../../proto"
	stubFolder  = "posthornv1"
)

func main() {
	if err := write(); err != nil {
		log.Fatal(err)
	}
}

func write() error {
	stubs, err := generate()
	if err != nil {
		return err
	}
	if err := os.RemoveAll(stubFolder); err != nil {
		return err
	}
	if err := os.Mkdir(stubFolder, 0o777); err != nil {
		return err
	}
	for name, text := range stubs {
		if err := os.WriteFile(filepath.Join(stubFolder, name), []byte(text), 0o666); err != nil {
			return err
		}
	}
	return nil
}

// generate returns the text of each stub by its file's name.
func generate() (map[string]string, error) {
	request, err := compile()
	if err != nil {
		return nil, err
	}
	stubs := map[string]string{}
	for _, plugin := range []string{"protoc-gen-go", "protoc-gen-go-grpc"} {
		command := exec.Command("go", "tool", plugin)
		command.Stdin, command.Stderr = bytes.NewReader(request), os.Stderr
		output, err := command.Output()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", plugin, err)
		}
		var response pluginpb.CodeGeneratorResponse
		if err := proto.Unmarshal(output, &response); err != nil {
			return nil, fmt.Errorf("%s: %w", plugin, err)
		}
		if response.Error != nil {
			return nil, fmt.Errorf("%s: %s", plugin, response.GetError())
		}
		for _, file := range response.File {
			stubs[path.Base(file.GetName())] = file.GetContent()
		}
	}
	return stubs, nil
}

// compile returns the input that protoc would give to a plugin.
func compile() ([]byte, error) {
	names, err := fs.Glob(os.DirFS(protoFolder), "posthorn/v1/*.proto")
	if err != nil || len(names) == 0 {
		return nil, fmt.Errorf("%s has no .proto files: run `go generate` in clients/go", protoFolder)
	}
	compiler := protocompile.Compiler{
		Resolver:       protocompile.WithStandardImports(&protocompile.SourceResolver{ImportPaths: []string{protoFolder}}),
		SourceInfoMode: protocompile.SourceInfoStandard,
	}
	files, err := compiler.Compile(context.Background(), names...)
	if err != nil {
		return nil, err
	}
	request := &pluginpb.CodeGeneratorRequest{FileToGenerate: names}
	isAdded := map[string]bool{}
	// A plugin expects each file after those that it imports.
	var add func(protoreflect.FileDescriptor)
	add = func(file protoreflect.FileDescriptor) {
		if isAdded[file.Path()] {
			return
		}
		isAdded[file.Path()] = true
		for index := range file.Imports().Len() {
			add(file.Imports().Get(index))
		}
		request.ProtoFile = append(request.ProtoFile, protodesc.ToFileDescriptorProto(file))
	}
	for _, file := range files {
		add(file)
	}
	return proto.Marshal(request)
}
