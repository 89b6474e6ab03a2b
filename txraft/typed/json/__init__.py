"""
Supports callers that don't have the machine's class, with a description of its methods and a mapping to JSON.

One description of the active methods (`description`) and one mapping (`json_*`) serve `raftctl call`, HTTP, the log and
the dashboard. JSON is read according to the annotation, but written according to the value's actual type. The JSON
Schemas are built from `msgspec.inspect`, because msgspec's own schemas can't describe this mapping.

Start at `json_values`, which writes JSON, and `json_types`, which reads it. `json_forms` defines each type's JSON
representation, `json_mismatches` builds the error messages, and `json_texts` parses query string and command line
arguments.
"""
