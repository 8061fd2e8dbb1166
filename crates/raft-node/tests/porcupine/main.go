// Lets Porcupine judge histories of counters. Each argument is a file with a line for each
// operation: the counter, 1 for an increment or 0 for a read, the count that it has returned, and
// the times of its call and of its return.
package main

import (
	"fmt"
	"io"
	"log"
	"os"

	"github.com/anishathalye/porcupine"
)

var counter = porcupine.Model{
	Init: func() interface{} { return 0 },
	Step: func(state, increment, output interface{}) (bool, interface{}) {
		count := state.(int) + increment.(int)
		return output.(int) == count, count
	},
}

func read(path string) map[int][]porcupine.Operation {
	file, err := os.Open(path)
	if err != nil {
		log.Fatal(err)
	}
	defer file.Close()
	histories := map[int][]porcupine.Operation{}
	for {
		var key, increment, count int
		var call, end int64
		if _, err := fmt.Fscanln(file, &key, &increment, &count, &call, &end); err == io.EOF {
			return histories
		} else if err != nil {
			log.Fatalf("%s: %v", path, err)
		}
		operation := porcupine.Operation{Input: increment, Output: count, Call: call, Return: end}
		histories[key] = append(histories[key], operation)
	}
}

func main() {
	judged := 0
	for _, path := range os.Args[1:] {
		for key, history := range read(path) {
			if !porcupine.CheckOperations(counter, history) {
				log.Fatalf("%s: counter %d is not linearizable", path, key)
			}
			// The judge must notice a lost increment, which leaves the last count too low.
			last := &history[len(history)-1]
			last.Output = 0
			if porcupine.CheckOperations(counter, history) {
				log.Fatalf("%s: counter %d passes with a wrong count", path, key)
			}
			judged += len(history)
		}
	}
	if judged == 0 {
		log.Fatal("there are no operations")
	}
	fmt.Printf("Porcupine accepts %d operations\n", judged)
}
