#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::ext::IdentExt;
use syn::{
    Attribute, Data, DataStruct, DeriveInput, Error, Fields, LitStr, Result, Visibility,
    parse_quote,
};

/// Implements `Row`, `Serialize` and `Deserialize` from all fields of a struct or an enum.
#[proc_macro_derive(Row, attributes(row))]
pub fn derive_row(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    syn::parse(input)
        .and_then(expand)
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

/// The two ways in which a row passes through serde.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// In files, each field has the usual form of its type.
    InFile,
    /// In spills and shuffles, each field has the exact encoding of its type.
    Encoded,
}

fn expand(mut input: DeriveInput) -> Result<TokenStream> {
    if let Some(attribute) = input.attrs.iter().find(|attribute| is_ours(attribute)) {
        let message = "#[row] applies to fields and variants: move it there";
        return Err(Error::new_spanned(attribute, message));
    }
    for parameter in input.generics.type_params_mut() {
        parameter.bounds.push(parse_quote!(::rdd::Row));
    }
    let in_file = remote_definition(&input, Form::InFile)?;
    let encoded = remote_definition(&input, Form::Encoded)?;
    let columns = for_each_column(&input.data);
    let name = &input.ident;
    let (parameters, arguments, bounds) = input.generics.split_for_impl();
    let mut with_lifetime = input.generics.clone();
    with_lifetime.params.insert(0, parse_quote!('de));
    let (parameters_with_lifetime, ..) = with_lifetime.split_for_impl();
    let serde = quote!(::rdd::internal::derive::serde);
    let result = quote!(::core::result::Result);
    Ok(quote! {
        const _: () = {
            #in_file
            #encoded

            #[automatically_derived]
            impl #parameters ::rdd::Row for #name #arguments #bounds {
                #[inline]
                fn encode<__S: #serde::Serializer>(&self, to: __S) -> #result<__S::Ok, __S::Error> {
                    __Encoded::serialize(self, to)
                }

                #[inline]
                fn decode<'de, __D>(from: __D) -> #result<Self, __D::Error>
                where
                    __D: #serde::Deserializer<'de>,
                {
                    __Encoded::deserialize(from)
                }

                #columns
            }

            #[automatically_derived]
            impl #parameters #serde::Serialize for #name #arguments #bounds {
                #[inline]
                fn serialize<__S>(&self, to: __S) -> #result<__S::Ok, __S::Error>
                where
                    __S: #serde::Serializer,
                {
                    if #serde::Serializer::is_human_readable(&to) {
                        __InFile::serialize(self, to)
                    } else {
                        ::rdd::internal::derive::serialize_marked(self, to)
                    }
                }
            }

            #[automatically_derived]
            impl #parameters_with_lifetime #serde::Deserialize<'de> for #name #arguments #bounds {
                #[inline]
                fn deserialize<__D>(from: __D) -> #result<Self, __D::Error>
                where
                    __D: #serde::Deserializer<'de>,
                {
                    if #serde::Deserializer::is_human_readable(&from) {
                        __InFile::deserialize(from)
                    } else {
                        ::rdd::internal::derive::deserialize_marked(from)
                    }
                }
            }
        };
    })
}

/// Returns the method through which a struct with named fields is read and written by columns.
fn for_each_column(data: &Data) -> Option<TokenStream> {
    let Data::Struct(DataStruct {
        fields: Fields::Named(fields),
        ..
    }) = data
    else {
        return None;
    };
    let names = fields.named.iter().map(|field| &field.ident);
    Some(quote! {
        #[inline]
        fn for_each_column(
            __columns: &mut impl ::rdd::internal::derive::Columns<Self>,
        ) -> ::core::option::Option<()> {
            #(__columns.next(|__row| &__row.#names, |__row| &mut __row.#names)?;)*
            ::core::option::Option::Some(())
        }
    })
}

/// Returns a copy of the type from which serde derives functions for the original, as its
/// attribute `remote` provides. The copy has none of the user's attributes but the names, so
/// nothing can skip or convert a field.
fn remote_definition(input: &DeriveInput, form: Form) -> Result<DeriveInput> {
    let mut copy = input.clone();
    let (path, name) = (input.ident.to_string(), input.ident.unraw().to_string());
    copy.vis = Visibility::Inherited;
    copy.ident = match form {
        Form::InFile => format_ident!("__InFile"),
        Form::Encoded => format_ident!("__Encoded"),
    };
    copy.attrs = vec![
        parse_quote!(
            #[derive(
                ::rdd::internal::derive::serde::Serialize,
                ::rdd::internal::derive::serde::Deserialize
            )]
        ),
        parse_quote!(
            #[serde(
                crate = "::rdd::internal::derive::serde",
                remote = #path,
                rename = #name,
                bound = ""
            )]
        ),
    ];
    match &mut copy.data {
        Data::Struct(data) => replace_attributes(&mut data.fields, form)?,
        Data::Enum(data) => {
            for variant in &mut data.variants {
                variant.attrs = renaming(&variant.attrs)?;
                variant.discriminant = None;
                replace_attributes(&mut variant.fields, form)?;
            }
        }
        Data::Union(_) => {
            let message = "a union cannot be a row: use an enum";
            return Err(Error::new_spanned(&input.ident, message));
        }
    }
    Ok(copy)
}

fn replace_attributes(fields: &mut Fields, form: Form) -> Result<()> {
    for field in fields {
        field.attrs = renaming(&field.attrs)?;
        if field.ident.is_none() && !field.attrs.is_empty() {
            let message = "a field of a tuple has no name: use a struct with named fields";
            return Err(Error::new_spanned(&field.ty, message));
        }
        if form == Form::Encoded {
            field.attrs.push(parse_quote!(#[serde(
                serialize_with = "::rdd::Row::encode",
                deserialize_with = "::rdd::Row::decode"
            )]));
        }
    }
    Ok(())
}

/// Translates `#[row(rename = "..")]` into serde's attribute, and drops the attributes of others.
fn renaming(attributes: &[Attribute]) -> Result<Vec<Attribute>> {
    let mut translated = Vec::new();
    for attribute in attributes.iter().filter(|attribute| is_ours(attribute)) {
        attribute.parse_nested_meta(|option| {
            if !option.path.is_ident("rename") {
                return Err(option.error(
                    "#[row] has only the option `rename`: state formats in CsvFormat, and convert \
                     values with Rdd::map",
                ));
            }
            let name: LitStr = option.value()?.parse()?;
            translated.push(parse_quote!(#[serde(rename = #name)]));
            Ok(())
        })?;
    }
    Ok(translated)
}

fn is_ours(attribute: &Attribute) -> bool {
    attribute.path().is_ident("row")
}
