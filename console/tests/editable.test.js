// The conversion between values and a text area, without a browser.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fromText } from "../src/lib/bytes.js";
import { fromEditable, startsLikeJson, toEditable } from "../src/lib/editable.js";

const textsUpTo = (length, alphabet) =>
  length === 0 ? [""] : ["", ...textsUpTo(length - 1, alphabet).flatMap((text) => alphabet.map((next) => text + next))];

test("an untouched value keeps its bytes, and an edited one reads back as typed", () => {
  for (const value of textsUpTo(5, ["a", "\r", "\n", "\ufeff"]).map(fromText)) {
    const editable = toEditable(value);
    assert.equal(editable.format, "Text");
    assert.equal(fromEditable(editable), value);
    for (const text of textsUpTo(3, ["a", "\n"]))
      assert.equal(toEditable(fromEditable({ ...editable, text })).text, text);
  }
});

test("mixed line ends stay with their lines", () => {
  const edit = (text) => fromEditable({ ...toEditable("a\r\nb\nc\rd\r\n"), text });
  assert.equal(edit("a\nB\nc\nd\n"), "a\r\nB\nc\rd\r\n");
  assert.equal(edit("b\nc\nd\n"), "b\nc\rd\r\n");
  assert.equal(edit("a\nnew\nb\nc\nd\n"), "a\r\nnew\r\nb\nc\rd\r\n");
});

test("INI, TOML and templates are not taken for JSON", () => {
  for (const text of ['{"a":', " {a: 1}", "[1, 2", '["a"', "[\n{"]) assert(startsLikeJson(text), text);
  for (const text of ["[db]\n", "[[bin]]", "{{ .Name }}", "[2001:db8::1]:80"]) assert(!startsLikeJson(text), text);
});
