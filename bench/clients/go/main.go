// The Go worker of `bench clients`. Its arguments are an address and a color.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"time"

	"flexlog"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return value
}

func medianLatency(log *flexlog.Log, payload []byte, count int) time.Duration {
	latencies := make([]time.Duration, count)
	for i := range latencies {
		start := time.Now()
		must(log.Append(ctx, payload))
		latencies[i] = time.Since(start)
	}
	slices.Sort(latencies)
	return latencies[count/2]
}

func pipelinedPerSecond(log *flexlog.Log, payload []byte, count, outstanding int) float64 {
	var window []*flexlog.Pending
	start := time.Now()
	for i := 0; i < count; i++ {
		window = append(window, must(log.Submit(ctx, []flexlog.Record{{Data: payload}})))
		if len(window) == outstanding {
			must(window[0].Wait(ctx))
			window = window[1:]
		}
	}
	for _, pending := range window {
		must(pending.Wait(ctx))
	}
	return float64(count) / time.Since(start).Seconds()
}

func main() {
	log := must(must(flexlog.Connect(ctx, os.Args[1], nil)).Color(ctx, os.Args[2]))
	fmt.Println("ready go")
	var work [4]int
	for input := json.NewDecoder(os.Stdin); input.Decode(&work) == nil; {
		size, lone, pipelined, outstanding := work[0], work[1], work[2], work[3]
		payload := bytes.Repeat([]byte("x"), size)
		latency := medianLatency(log, payload, lone)
		rate := pipelinedPerSecond(log, payload, pipelined, outstanding)
		fmt.Printf("{\"p50_us\":%f,\"per_s\":%f}\n", latency.Seconds()*1e6, rate)
	}
}
