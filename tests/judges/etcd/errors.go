package main

import "fmt"

// A step that fails ends its whole scenario, so the steps panic, and the scenario catches that with try.

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// try turns a panic into an error.
func try(steps func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%v", cause)
		}
	}()
	steps()
	return nil
}
