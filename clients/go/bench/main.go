// Command bench is the target service for the client benchmarks.
//
//	bench nothing|client URL --listen HOST:PORT
package main

import (
	"io"
	"log"
	"net/http"
	"os"

	tidegate "tidegate.invalid/tidegate/clients/go"
)

func main() {
	args := os.Args[1:]
	if len(args) != 4 || args[0] != "nothing" && args[0] != "client" || args[2] != "--listen" {
		log.Fatal("usage: bench nothing|client URL --listen HOST:PORT")
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /api/orders", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "no orders") })
	var handler http.Handler = mux
	if args[0] == "client" {
		client, err := tidegate.New(args[1:2], tidegate.WithOnFailure(tidegate.FailClosed))
		if err != nil {
			log.Fatal(err)
		}
		handler = client.Middleware(tidegate.KeyHeader("X-API-Key"))(mux)
	}
	log.Fatal(http.ListenAndServe(args[3], handler))
}
