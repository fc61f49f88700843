module conclave.test/slow-sync

go 1.27.0
