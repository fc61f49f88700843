//! Writes all mutations into the code at once, each behind a switch (Untch and others, *Mutation Analysis Using Mutant
//! Schemata*, 1993): one build serves thousands, where a build for each would take days.

use std::ops::Range;

use anyhow::Result;
use syn::{
    Attribute, BinOp, Block, Expr, ExprBinary, ExprIf, ImplItemFn, Item, Stmt,
    spanned::Spanned,
    visit::{self, Visit},
};

/// One mutation, numbered by its index in the list.
#[derive(Debug)]
pub(crate) struct Mutation {
    /// File, function, code and change. The name is stable while that code is unchanged.
    pub(crate) name: String,
    pub(crate) line: usize,
}

/// Returns the text of `file` with switches inserted, and appends their mutations to `all`.
pub(crate) fn rewrite(file: &str, text: &str, all: &mut Vec<Mutation>) -> Result<String> {
    let mut walk = Walk { file, text, function: String::new(), all, out: String::new(), copied: 0 };
    walk.visit_file(&syn::parse_file(text)?);
    walk.insert(text.len(), "");
    Ok(walk.out)
}

/// Visits a file in source order.
struct Walk<'a> {
    file: &'a str,
    text: &'a str,
    function: String,
    all: &'a mut Vec<Mutation>,
    out: String,
    /// Number of bytes of `text` already copied to `out`.
    copied: usize,
}

fn bytes(code: &impl Spanned) -> Range<usize> {
    code.span().byte_range()
}

fn ships(attributes: &[Attribute]) -> bool {
    !attributes.iter().any(|attribute| attribute.path().is_ident("cfg"))
}

impl Walk<'_> {
    fn insert(&mut self, at: usize, words: &str) {
        self.out.extend([&self.text[self.copied..at], words]);
        self.copied = at;
    }

    /// Records a mutation and returns its number.
    fn record(&mut self, code: &impl Spanned, change: &str) -> usize {
        let words = self.text[bytes(code)].split_whitespace().collect::<Vec<_>>().join(" ");
        let name = format!("{} {}: `{words:.70}` {change}", self.file, self.function);
        self.all.push(Mutation { name, line: code.span().start().line });
        self.all.len() - 1
    }

    fn condition(&mut self, condition: &Expr) {
        match condition {
            Expr::Paren(inner) => self.condition(&inner.expr),
            Expr::Binary(ExprBinary { op: BinOp::And(_) | BinOp::Or(_), .. }) | Expr::Let(_) => {
                self.visit_expr(condition)
            }
            _ => {
                let number = self.record(condition, "is always true");
                self.record(condition, "is never true");
                self.insert(bytes(condition).start, &format!("conclave_storage::switch::condition({number}, "));
                visit::visit_expr(self, condition);
                self.insert(bytes(condition).end, ")");
            }
        }
    }
}

impl Visit<'_> for Walk<'_> {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Fn(function) if function.sig.constness.is_none() && ships(&function.attrs) => {
                self.function = function.sig.ident.to_string();
                self.visit_block(&function.block);
            }
            Item::Impl(block) if ships(&block.attrs) => self.visit_item_impl(block),
            _ => {}
        }
    }

    fn visit_impl_item_fn(&mut self, function: &ImplItemFn) {
        if function.sig.constness.is_none() && ships(&function.attrs) {
            self.function = function.sig.ident.to_string();
            self.visit_block(&function.block);
        }
    }

    fn visit_expr(&mut self, code: &Expr) {
        use BinOp::{Eq, Ge, Gt, Le, Lt, Ne};
        match code {
            Expr::Binary(ExprBinary { op: Eq(_) | Ne(_) | Lt(_) | Le(_) | Gt(_) | Ge(_), .. }) => self.condition(code),
            Expr::If(ExprIf { cond, then_branch, else_branch, .. }) => {
                self.condition(cond);
                self.visit_block(then_branch);
                else_branch.iter().for_each(|(_, otherwise)| self.visit_expr(otherwise));
            }
            _ => visit::visit_expr(self, code),
        }
    }

    fn visit_expr_binary(&mut self, code: &ExprBinary) {
        match code.op {
            BinOp::And(_) | BinOp::Or(_) => [&code.left, &code.right].into_iter().for_each(|side| self.condition(side)),
            BinOp::Lt(_) | BinOp::Le(_) | BinOp::Gt(_) | BinOp::Ge(_) => {
                let number = self.record(code, "is the other way when both are equal");
                self.insert(bytes(code).start, &format!("conclave_storage::switch::order({number}, &("));
                self.visit_expr(&code.left);
                self.insert(bytes(&code.op).start, "), \"");
                self.insert(bytes(&code.op).end, "\", &(");
                self.visit_expr(&code.right);
                self.insert(bytes(code).end, "))");
            }
            _ => visit::visit_expr_binary(self, code),
        }
    }

    fn visit_block(&mut self, block: &Block) {
        for statement in &block.stmts {
            let has_effect = match statement {
                Stmt::Expr(Expr::MethodCall(_) | Expr::Try(_) | Expr::Binary(_), Some(_)) => true,
                // An assignment to a plain variable may be its initialization.
                Stmt::Expr(Expr::Assign(assign), Some(_)) => matches!(*assign.left, Expr::Field(_) | Expr::Unary(_)),
                _ => false,
            };
            if has_effect {
                let number = self.record(statement, "is left out");
                self.insert(bytes(statement).start, &format!("if !conclave_storage::switch::is_on({number}) {{ "));
            }
            self.visit_stmt(statement);
            if has_effect {
                self.insert(bytes(statement).end, " }");
            }
        }
    }
}
