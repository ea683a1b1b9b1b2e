"""Asks the quickstart's export about a new order, through transformers: python examples/orders/ask.py FOLDER [ORDER]"""

import sys

from transformers import logging, pipeline


def main(folder: str, order: str = "Our Geneva office needs 12 staplers.") -> None:
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    chat = pipeline("text-generation", folder)
    (reply,) = chat([{"role": "user", "content": order}], max_new_tokens=32, do_sample=False)
    print(f"\nnew order  {order}\nanswer     {reply['generated_text'][-1]['content']}")


if __name__ == "__main__":
    main(*sys.argv[1:])
