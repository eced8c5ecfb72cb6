"""Describes an exception of user code."""


def error_text(error: BaseException) -> str:
    """Describe an exception in text that can be encoded as UTF-8. Of a group, name the first."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    try:
        text = str(error)
    except Exception:  # noqa: BLE001 - user code
        text = "<exception str() failed>"  # as in a traceback
    return f"{type(error).__name__}: {text}".encode(errors="replace").decode()
