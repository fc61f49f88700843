module conclave.test/slow-sync

go 1.26.0
