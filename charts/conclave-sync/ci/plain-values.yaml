# Only the required values.
installation: east
conclave: {endpoints: ["http://shop-conclave:2379"]}
