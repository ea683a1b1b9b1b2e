"""Convert a Hugging Face model (a folder or a GGUF file) to a `.nemo` archive with its tokenizer inside.

python examples/nlp/gpt/convert_hf_to_nemo.py --input path/to/folder_or_file.gguf --output model.nemo

A folder of a sequence classifier becomes a reward model for serve_reward_model.py.
"""

import argparse
import sys

from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.convert.hf_to_nemo import PRECISIONS, convert


def main() -> None:
    models = "; ".join(f"{family.model_type}: {family.models}" for family in FAMILIES.values())
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], epilog=f"models: {models}")
    parser.add_argument("--input", required=True, help="model folder (save_pretrained) or .gguf file")
    parser.add_argument("--output", required=True, help="archive to write, ending in .nemo")
    parser.add_argument("--tokenizer", help="folder with the model's own tokenizer, for GGUF files that ask for it")
    parser.add_argument("--precision", choices=list(PRECISIONS), default="32", help="dtype of the stored weights")
    arguments = parser.parse_args()
    try:
        convert(arguments.input, arguments.output, arguments.precision, tokenizer_path=arguments.tokenizer)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
