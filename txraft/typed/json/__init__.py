"""
Typed machines for callers without the class: their description, and the mapping to JSON.

One description of the active methods (`description`) and one mapping (`json_*`) serve `raftctl call`, HTTP, the log and
the dashboard. JSON is read according to the annotation, but written according to the value's actual type. The schemas
are made from `msgspec.inspect`, since msgspec's own can't describe this mapping.

Start at `json_values`, which writes JSON, and `json_types`, which reads it. `json_forms` has the form of each type,
`json_mismatches` words the errors, and `json_texts` reads what comes from a query string or a shell.
"""
