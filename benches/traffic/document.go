package main

import (
	"fmt"
	"strings"
	"sync/atomic"
)

const (
	idMark   = `"#`
	idDigits = 10
	head     = `{"action":"order","id":` + idMark
)

var lastID atomic.Int64

// A document is JSON of an exact size. Its copies differ only in their ID.
type document struct {
	// The text after the ID.
	tail string
	// The texts before and after the ID, as they appear within a JSON string.
	escapedHead, escapedTail string
}

func newDocument(size int) *document {
	const format = `","items":[%s],"note":"%s"}`
	room := size - len(head) - idDigits - len(fmt.Sprintf(format, "", ""))
	var items strings.Builder
	for number := 0; ; number++ {
		item := fmt.Sprintf(`{"sku":%d,"name":"A box of twelve pencils","price":4.95,"inStock":true},`, number)
		if items.Len()+len(item) > room {
			break
		}
		items.WriteString(item)
	}
	list := strings.TrimSuffix(items.String(), ",")
	tail := fmt.Sprintf(format, list, strings.Repeat("x", room-len(list)))
	escape := strings.NewReplacer(`"`, `\"`).Replace
	return &document{tail, escape(head), escape(tail)}
}

// next overwrites the buffer with a copy that has a new ID.
func (d *document) next(buffer []byte) []byte {
	return append(fmt.Appendf(buffer[:0], "%s%0*d", head, idDigits, lastID.Add(1)), d.tail...)
}
