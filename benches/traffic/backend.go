package main

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"log"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"
)

var base64URL = base64.RawURLEncoding.EncodeToString

// A backend replies to each request with the same document, by HTTP/1.1 with TLS. It also issues its own token.
type backend struct {
	url   string
	key   *rsa.PrivateKey
	reply atomic.Pointer[document]
}

func startBackend(certificate tls.Certificate) *backend {
	listener := must(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{certificate}}))
	b := &backend{url: "https://" + listener.Addr().String(), key: must(rsa.GenerateKey(rand.Reader, 2048))}
	http.HandleFunc("/keys", func(w http.ResponseWriter, _ *http.Request) {
		respond(w, `{"keys":[{"kty":"RSA","alg":"RS256","kid":"load","e":"AQAB","n":"%s"}]}`, base64URL(b.key.N.Bytes()))
	})
	http.HandleFunc("/2015-03-31/functions/", func(w http.ResponseWriter, r *http.Request) {
		reply := b.reply.Load()
		respond(w, `{"statusCode":200,"body":"%s%s%s"}`, reply.escapedHead, readID(r, reply.escapedTail), reply.escapedTail)
	})
	http.HandleFunc("/rpc", func(w http.ResponseWriter, r *http.Request) {
		reply := b.reply.Load()
		respond(w, `{"result":{"data":%s%s%s}}`, head, readID(r, reply.tail), reply.tail)
	})
	go func() { check(http.Serve(listener, nil)) }()
	return b
}

// token returns a JSON Web Token that is signed with RS256.
func (b *backend) token() string {
	expiry := time.Now().Add(2 * time.Hour).Unix()
	claims := fmt.Appendf(nil, `{"iss":%q,"aud":"load","sub":"backend","exp":%d}`, b.url, expiry)
	signed := base64URL([]byte(`{"alg":"RS256","typ":"JWT","kid":"load"}`)) + "." + base64URL(claims)
	digest := sha256.Sum256([]byte(signed))
	return signed + "." + base64URL(must(rsa.SignPKCS1v15(nil, b.key, crypto.SHA256, digest[:])))
}

// readID finds the document's ID, and checks the text after it. Parsing JSON would take CPU time from the servers.
func readID(r *http.Request, tail string) []byte {
	body := bytes.NewBuffer(make([]byte, 0, r.ContentLength+bytes.MinRead))
	must(body.ReadFrom(r.Body))
	_, rest, _ := bytes.Cut(body.Bytes(), []byte(idMark))
	if len(rest) < idDigits || !bytes.HasPrefix(rest[idDigits:], []byte(tail)) {
		log.Fatalf("the backend received an unexpected request: %.200s", body)
	}
	return rest[:idDigits]
}

func respond(w http.ResponseWriter, format string, values ...any) {
	body := fmt.Appendf(nil, format, values...)
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	must(w.Write(body))
}
