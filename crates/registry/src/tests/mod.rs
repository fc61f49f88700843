//! Tests of the parts that need no running member.
