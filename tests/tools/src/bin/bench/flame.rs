//! Renders stack samples as a flame graph.

use std::{collections::BTreeMap, fmt::Write as _};

const WIDTH: f64 = 1_200.0;
const LINE: usize = 15;
/// Narrower frames are omitted, because the image is checked in.
const NARROWEST: f64 = 8.0;
const LETTER: f64 = 6.1;

/// A node of the call tree.
#[derive(Default)]
pub(super) struct Flame<'a> {
    samples: usize,
    colour: &'static str,
    called: BTreeMap<&'a str, Flame<'a>>,
}

impl<'a> Flame<'a> {
    /// One sample: names with their colours, the outermost first.
    pub(super) fn add(&mut self, stack: impl Iterator<Item = (&'a str, &'static str)>) {
        self.samples += 1;
        stack.fold(self, |caller, (name, colour)| {
            let called = caller.called.entry(name).or_insert_with(|| Self { colour, ..Self::default() });
            called.samples += 1;
            called
        });
    }

    pub(super) fn svg(&self, title: &str) -> String {
        let mut boxes = String::new();
        let height = LINE * (self.draw(&mut boxes, 0.0, 1, self.samples) + 1);
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 -{height} {WIDTH} {height}' font-family='monospace' font-size='10'>\n\
             <rect y='-{height}' width='100%' height='100%' fill='white'/><text x='4' y='-{}' font-size='14'>{title}</text>\n{boxes}</svg>\n",
            height - LINE,
        )
    }

    /// Draws the callees and returns the first empty depth.
    fn draw(&self, out: &mut String, mut x: f64, depth: usize, all: usize) -> usize {
        let (mut deepest, y) = (depth, depth * LINE);
        for (name, called) in &self.called {
            let share = called.samples as f64 / all as f64;
            let width = share * WIDTH;
            if width >= NARROWEST {
                // Keep the end of the path, which is the most specific part.
                let displayed: String =
                    name.chars().skip(name.len().saturating_sub((width / LETTER) as usize - 1)).collect();
                let [name, displayed] =
                    [name, displayed.as_str()].map(|text| text.replace('&', "&amp;").replace('<', "&lt;"));
                let _ = writeln!(
                    out,
                    "<g><title>{name}: {:.1} %</title><rect x='{x:.0}' y='-{y}' width='{:.0}' height='14' fill='{}'/>\
                     <text x='{:.0}' y='-{}'>{displayed}</text></g>",
                    share * 100.0,
                    width - 1.0,
                    called.colour,
                    x + 2.0,
                    y - 11,
                );
                deepest = deepest.max(called.draw(out, x, depth + 1, all));
            }
            x += width;
        }
        deepest
    }
}
