// Soak test driver for the Go client. See ../driver.py for the protocol.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"time"

	tidegate "tidegate.invalid/tidegate/clients/go"
)

type request struct {
	tidegate.Request
	Call, Key string
	Actual    int64
}

func main() {
	client, err := tidegate.New(os.Args[1:], tidegate.WithTimeout(2*time.Second), tidegate.WithOnFailure(tidegate.FailClosed))
	must(err)
	defer client.Close()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var r request
		must(json.Unmarshal(lines.Bytes(), &r))
		var answer map[string]any
		switch r.Call {
		case "check":
			answer = answerOf(check(client, r))
		case "reserve":
			answer = answerOf(reserve(client, r))
			answer["settled"] = false // The client does not expose settlement responses.
		default:
			log.Fatalf("no such call: %q", r.Call)
		}
		must(json.NewEncoder(os.Stdout).Encode(answer))
	}
}

func check(client *tidegate.Client, r request) tidegate.Result {
	r.IdempotencyKey = r.Key
	result, err := client.Check(context.Background(), r.Request)
	must(err)
	return result
}

func reserve(client *tidegate.Client, r request) tidegate.Result {
	reservation, err := client.Reserve(context.Background(), r.Request, tidegate.TTL(3*time.Second))
	var denied *tidegate.DeniedError
	if errors.As(err, &denied) {
		return denied.Result
	}
	must(err)
	defer reservation.Settle()
	_, err = reservation.Use(context.Background(), r.Actual)
	must(err)
	return reservation.Result
}

func answerOf(result tidegate.Result) map[string]any {
	decision := result.Decision
	if decision == nil {
		outcome := "unknown"
		if result.Outcome == tidegate.Invalid {
			outcome = "invalid"
		}
		return map[string]any{"outcome": outcome, "degraded": false, "reason": result.Err.Error()}
	}
	answer := map[string]any{"outcome": "denied", "degraded": decision.Degraded, "reason": nil}
	if decision.Allowed {
		answer["outcome"] = "admitted"
	}
	if decision.Reason != "" {
		answer["reason"] = decision.Reason
	}
	return answer
}

// must exits on errors that a node failure cannot explain.
func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
