"""
Typed machines for callers without the class: their description, and the mapping to JSON.

One description of the active methods (`description`) and one mapping (`json_*`) serve `raftctl call`, HTTP, the log and
the dashboard. JSON is read according to the annotation, but written according to the value's actual type. The schemas
are made from `msgspec.inspect`, since msgspec's own can't describe this mapping.
"""
