module tidegate.invalid/tidegate/tests/outages/services/go

go 1.22

require tidegate.invalid/tidegate/clients/go v0.0.0

replace tidegate.invalid/tidegate/clients/go => ../../../../clients/go
