# A rule for ast-grep; see `make lint-statements`. Clippy has no such lint.
id: one-binding-per-line
language: rust
severity: error
message: Write one binding per line.
note: Mind names that the later values use. For a swap, call `std::mem::swap` or `std::mem::replace`.
rule:
  any:
    - kind: let_declaration
      all:
        - has: { field: pattern, kind: tuple_pattern }
        - has: { field: value, kind: tuple_expression }
      # One `else` for several values is one decision.
      not: { has: { field: alternative, kind: block } }
    - kind: assignment_expression
      all:
        - has: { field: left, kind: tuple_expression }
        - has: { field: right, kind: tuple_expression }
