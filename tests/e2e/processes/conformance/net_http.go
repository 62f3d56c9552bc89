// Puts through the JSON gateway with Go's own HTTP/2 client, all on one connection, and watches the puts.
package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"time"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	address, caFile, certificate, key := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	own, err := tls.LoadX509KeyPair(certificate, key)
	check(err)
	trusted, err := os.ReadFile(caFile)
	check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(trusted)
	connections := 0
	client := http.Client{Transport: &http.Transport{
		TLSClientConfig:       &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}},
		ForceAttemptHTTP2:     true,
		ExpectContinueTimeout: time.Hour,
		Dial: func(network, address string) (net.Conn, error) {
			connections++
			return net.Dial(network, address)
		},
	}}
	post := func(path, body string) io.ReadCloser {
		request, err := http.NewRequest("POST", "https://"+address+path, strings.NewReader(body))
		check(err)
		request.Header.Set("Expect", "100-continue")
		response, err := client.Do(request)
		check(err)
		if response.StatusCode != 200 || response.ProtoMajor != 2 {
			panic(response.Proto + " " + response.Status)
		}
		return response.Body
	}
	events := bufio.NewReader(post("/v3/watch", `{"create_request":{"key":"Z28="}}`))
	_, err = events.ReadString('\n')
	check(err)
	seen := 0
	for i := 0; i < 200; i++ {
		value := strings.Repeat("AAAA", 1+i%20/19*100000)
		check(post("/v3/kv/put", `{"key":"Z28=","value":"`+value+`"}`).Close())
		line, err := events.ReadString('\n')
		check(err)
		if strings.Contains(line, value) {
			seen++
		}
	}
	fmt.Println(seen, "events on", connections, "connection")
}
