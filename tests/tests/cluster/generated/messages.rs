//! Generates any protobuf message from its descriptor, so that new RPCs and fields are covered without a change here.

use bytes::Bytes;
use conclave_wire::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub(super) struct Generator {
    pub(super) rng: ChaCha8Rng,
    /// The values of string fields. There are few, so that requests refer to each other's users and roles.
    names: &'static [&'static str],
    /// One in this many fields of the current message gets an extreme value.
    extreme_one_in: u32,
    /// List items that the current message may still get.
    items_left: usize,
}

impl Generator {
    pub(super) fn new(seed: u64, names: &'static [&'static str]) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed), names, extreme_one_in: 1, items_left: 0 }
    }

    pub(super) fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        options[self.rng.random_range(0..options.len())].clone()
    }

    pub(super) fn encoded(&mut self, descriptor: &MessageDescriptor) -> Bytes {
        (self.extreme_one_in, self.items_left) = (self.pick(&[3, 12, 100]), self.pick(&[6, 12, 40]));
        let bytes = Bytes::from(self.message(descriptor).encode_to_vec());
        if descriptor.name() == "TxnRequest" && self.rng.random_ratio(1, 3) { self.enlarge(bytes) } else { bytes }
    }

    /// Repeats the compares and operations of a transaction, and nests it up to and beyond the limits.
    fn enlarge(&mut self, txn: Bytes) -> Bytes {
        let times = if txn.len() < 1_000 { self.pick(&[1, 1, 30, 500]) } else { 1 };
        // Concatenating encoded messages concatenates their lists.
        let mut txn = TxnRequest::decode(&txn.repeat(times)[..]).expect("a generated transaction");
        for _ in 0..self.pick(&[1, 8, 47, 48, 49, 60]) {
            let success = vec![RequestOp { request: Some(Request::RequestTxn(txn)) }];
            txn = TxnRequest { success, ..Default::default() };
        }
        txn.encode_to_vec().into()
    }

    fn is_extreme(&mut self) -> bool {
        self.rng.random_ratio(1, self.extreme_one_in)
    }

    fn message(&mut self, descriptor: &MessageDescriptor) -> DynamicMessage {
        let mut fields: Vec<_> = descriptor.fields().filter(|field| field.containing_oneof().is_none()).collect();
        fields.extend(descriptor.oneofs().map(|oneof| self.pick(&oneof.fields().collect::<Vec<_>>())));
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in fields {
            // These make most requests invalid, so they are rarely set.
            let is_rare = matches!(field.name(), "ignore_value" | "ignore_lease" | "lease" | "revision");
            if field.is_map() || self.is_extreme() || (is_rare && self.rng.random_ratio(4, 5)) {
                continue;
            }
            let value = if field.is_list() {
                let length = self.rng.random_range(0..4).min(self.items_left);
                self.items_left -= length;
                Value::List((0..length).map(|_| self.value(&field)).collect())
            } else {
                self.value(&field)
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor) -> Value {
        let extreme = self.is_extreme();
        let extremes = [-1, i64::MIN, i64::MAX, i32::MAX.into(), i32::MIN.into(), 9_000_000_000, 1_000];
        let number = if extreme { self.pick(&extremes) } else { self.pick(&[0, 0, 1, 1, 2, 3, 4, 60]) };
        match field.kind() {
            Kind::Message(descriptor) => Value::Message(self.message(&descriptor)),
            Kind::Bool => Value::Bool(self.rng.random()),
            Kind::Enum(_) if extreme => Value::EnumNumber(number as i32),
            Kind::Enum(all) => Value::EnumNumber(self.pick(&all.values().collect::<Vec<_>>()).number()),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(number as i32),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(number),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(number as u32),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(number as u64),
            Kind::Float => Value::F32(number as f32),
            Kind::Double => Value::F64(number as f64),
            Kind::String if extreme => Value::String(self.pick(&["\0", "\u{e9}"]).repeat(self.pick(&[1, 70_000]))),
            Kind::String => Value::String(self.pick(self.names).to_owned()),
            Kind::Bytes if extreme => {
                Value::Bytes(vec![self.pick(&[0, b'a', 0xff]); self.pick(&[1, 32, 70_000])].into())
            }
            Kind::Bytes if field.name() == "range_end" => Value::Bytes(self.pick(&["", "", "\0", "b", "z"]).into()),
            Kind::Bytes => Value::Bytes(self.pick(&["a", "a\0", "a/1", "b", "c", "d", "e", "f", "g"]).into()),
        }
    }
}
