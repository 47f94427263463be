// See ../program.rs for the arguments and the output.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"

	"payments"
)

const order = `{"amount": 4200}`

func main() {
	variant, url, key := os.Args[1], os.Args[2], os.Args[3]
	if variant == "printed" {
		attempts, _ := strconv.Atoi(os.Args[4])
		fmt.Println(printed(url, key, attempts))
	} else {
		fmt.Println(plain(variant, url, key))
	}
}

func printed(url, key string, attempts int) string {
	resp, err := payments.PostOnce(context.Background(), url, "alice", key, []byte(order), attempts)
	if errors.Is(err, payments.ErrOutcomeUnknown) {
		return "outcome unknown"
	} else if err != nil {
		return "invalid argument"
	}

	body, _ := io.ReadAll(resp.Body)
	return fmt.Sprintf("%d [%s] %s", resp.StatusCode, resp.Header.Get("Idempotency-Status"), body)
}

func plain(variant, url, key string) string {
	client, body := http.DefaultClient, order
	if strings.Contains(variant, "as in the guide") {
		client = clientOfTheGuide()
	}
	if strings.Contains(variant, "empty body") {
		body = ""
	}

	first, err := client.Get(url)
	if err != nil {
		panic(err)
	}
	io.Copy(io.Discard, first.Body)
	first.Body.Close()

	req, _ := http.NewRequest(http.MethodPost, url, strings.NewReader(body))
	req.Header.Set("Authorization", "Bearer alice")
	if key != "" {
		req.Header.Set("Idempotency-Key", key)
	}
	if strings.Contains(variant, "GetBody = nil") {
		req.GetBody = nil
	}

	resp, err := client.Do(req)
	if err != nil {
		return "network error"
	}
	return strconv.Itoa(resp.StatusCode)
}
