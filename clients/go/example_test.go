package tidegate_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"net/http"
	"time"

	tidegate "tidegate.invalid/tidegate/clients/go"
)

var client *tidegate.Client

func ExampleClient_Middleware() {
	client, err := tidegate.New([]string{"http://127.0.0.1:8080"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	mux := http.NewServeMux()
	mux.HandleFunc("GET /api/orders", func(w http.ResponseWriter, r *http.Request) { fmt.Fprintln(w, "no orders") })
	limit := client.Middleware(tidegate.KeyHeader("X-API-Key"))
	log.Print(http.ListenAndServe(":3000", limit(mux)))
}

func ExampleClient_Check() {
	result, err := client.Check(context.Background(), tidegate.Request{
		Attributes: tidegate.Attributes{"user": "ada", "route": "/export"},
		Cost:       tidegate.Cost(5),
	})
	if err != nil {
		return // The context has ended.
	}
	defer result.Release()
	if !result.Allowed {
		fmt.Println(result.Outcome, result.Problem().Detail)
	}
}

func ExampleClient_Acquire() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	_, err := client.Acquire(ctx, tidegate.Request{Attributes: tidegate.Attributes{"partner": "maps"}})
	if errors.Is(err, tidegate.ErrDenied) {
		fmt.Println("no quota within 30 s")
	}
}

func ExampleClient_Reserve() {
	http.HandleFunc("POST /chat", func(w http.ResponseWriter, r *http.Request) {
		const promptTokens = 120 // Never counted below, so it stays charged as reserved.
		budget, err := client.Reserve(r.Context(), tidegate.Request{
			Attributes: tidegate.Attributes{"api_key": r.Header.Get("X-API-Key")},
			Costs:      tidegate.Costs{"input_tokens": promptTokens, "output_tokens": 8000},
		})
		if err != nil {
			tidegate.WriteError(w, err)
			return
		}
		defer budget.Settle()

		maps.Copy(w.Header(), budget.Result.Header)
		for _, token := range []string{"Hello", ",", " world"} {
			fmt.Fprint(w, token)
			if room, _ := budget.UseCosts(r.Context(), tidegate.Costs{"output_tokens": 1}); !room {
				return
			}
		}
	})
}
