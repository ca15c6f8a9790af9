// A net/http service behind the middleware, with default settings.
package main

import (
	"io"
	"log"
	"net/http"
	"os"
	"strings"

	tidegate "tidegate.invalid/tidegate/clients/go"
)

func main() {
	client, err := tidegate.New(strings.Split(os.Getenv("TIDEGATE_URL"), ","))
	if err != nil {
		log.Fatal(err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /orders", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "no orders") })
	limit := client.Middleware(tidegate.KeyHeader("X-API-Key"))
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), limit(mux)))
}
