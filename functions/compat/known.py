"""The programs that a released SDK does not run rightly."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Known:
    reason: str
    programs: list[str]
    needs_replay: bool = False
    """They are right unless they are replayed."""
    is_lasting: bool = False
    """The harm is done before the pause, so no later SDK can end these calls rightly."""


KNOWN: dict[tuple[str, str], list[Known]] = {
    ("python", "0.1.1"): [
        Known(
            "An effect's result is not recorded unless it reads back equal, so a retry repeats the effect.",
            [
                "class_of_a_result_is_renamed",
                "httpx_response_is_ignored",
                "lambda_returns_a_named_tuple",
                "requests_downloads_bytes",
            ],
            is_lasting=True,
        ),
        Known(
            "Each replay generates other defaults.",
            ["generated_default_of_a_dataclass", "generated_defaults_are_stored"],
            needs_replay=True,
            is_lasting=True,
        ),
        Known("Effects do not see context variables.", ["context_variable_in_an_effect"]),
        Known("It has no signals.", ["signal_is_awaited_twice"]),
    ],
    ("python", "0.1.2"): [
        Known(
            "Generated defaults count as sent, and are validated.",
            ["default_is_not_validated", "model_in_a_promise", "nested_fields_set", "partial_update"],
        ),
        Known(
            "Any use of a default that differs between two readings makes the call stuck.",
            ["private_attribute_with_a_time", "random_trace_id_is_logged", "random_trace_id_is_sent"],
        ),
        Known(
            "A function's result and a callee's input must read back equal.",
            [
                "callee_takes_a_subclass_and_rounds",
                "declared_as_base_model",
                "dict_of_texts_and_times",
                "excluded_field",
                "field_outside_the_constructor",
                "masked_secret",
                "rounding_serializer",
                "serialization_alias",
                "subclass_and_alias_in_a_union",
                "subclass_of_the_declared_class",
            ],
        ),
        Known(
            "A changed argument is taken for a swap of effects.",
            [
                "argument_is_corrected_in_place",
                "loop_over_a_sorted_set",
                "mirror_from_the_input",
                "rotating_api_keys",
                "rotating_headers_in_gather",
            ],
            needs_replay=True,
        ),
        Known("`returns=` does not replace a recorded class.", ["class_of_a_result_is_renamed"], needs_replay=True),
    ],
    ("typescript", "0.1.1"): [
        Known(
            "An effect's result is not recorded unless it is plain data, so a retry repeats the effect.",
            [
                "axios_response_is_destructured",
                "effect_returns_a_map_of_bigints",
                "effect_returns_an_instance_with_a_date",
                "fetch_response_is_ignored",
            ],
            is_lasting=True,
        ),
        Known("Each replay generates other defaults.", ["default_time_is_stored"], needs_replay=True, is_lasting=True),
        Known(
            "A call waits for all retries of every open effect.",
            ["loser_of_a_race_is_not_retried", "sibling_of_a_failure_is_not_retried"],
        ),
        Known("Effects do not see an AsyncLocalStorage.", ["async_local_storage_in_an_effect"]),
        Known("It has no signals.", ["signal_is_awaited_twice"]),
        Known("It has no option `arguments`.", ["named_arguments_with_a_fresh_token"]),
        Known("It has no option `arguments`.", ["effect_gains_arguments"], needs_replay=True),
    ],
    ("typescript", "0.1.2"): [
        Known(
            "An effect that is open at the function's end is not retried.",
            [
                "for_each_starts_effects",
                "unawaited_effect_is_retried",
                "unawaited_effect_with_a_catch",
                "unawaited_helper",
            ],
        ),
        Known(
            "It tells the worker so when the function returns, and a kill during the attempt then loses the effect.",
            ["unawaited_effect_is_interrupted"],
            needs_replay=True,
            is_lasting=True,
        ),
        Known(
            "Any use of a default that differs between two readings makes the call stuck.",
            ["many_random_ids_are_logged", "random_trace_id_is_logged", "random_trace_id_is_sent"],
        ),
        Known("`Date` is another class while `parse` runs.", ["class_transformer_converts_implicitly"]),
        Known("Changed code is taken for a swap of effects.", ["rotating_providers"], needs_replay=True),
    ],
}
