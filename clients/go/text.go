package conclave

import (
	"os"

	"golang.org/x/text/encoding/unicode"
)

// decodeText turns the bytes of a file that a person wrote into text. It removes a byte order mark, and replaces
// invalid UTF-8 with U+FFFD.
func decodeText(content []byte) (string, error) {
	return unicode.UTF8BOM.NewDecoder().String(string(content))
}

func readText(path string) (string, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	return decodeText(content)
}
